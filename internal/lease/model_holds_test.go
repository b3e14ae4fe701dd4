package lease

// heldMember is the member on which the model's transactions hold the lease.
const heldMember = 1

// modelHolds is the current transaction's hold, and what the reapers know about it.
type modelHolds struct {
	held     bool
	attaches bool // the transaction has confirmed the record
	late     bool // the hold is newer than the rewrite

	rewritten bool
	epoch     uint8 // of the rewrite
}

func (s *modelState) takeHold() {
	member := s.members[heldMember]
	s.holds.held = true
	s.holds.attaches = member.record == recordLive && (member.confirmed || s.sentinel)
	s.holds.late = s.holds.rewritten
}

// releaseHold applies the transaction's part, which compares neither record nor epoch.
func (s *modelState) releaseHold() {
	if s.holds.attaches {
		s.members[heldMember].key = true
	}
	s.holds = modelHolds{rewritten: s.holds.rewritten, epoch: s.holds.epoch}
}

// transact begins or finishes a transaction.
func (m *model) transact(s modelState) {
	if s.holds.held {
		s.releaseHold()
	} else {
		s.takeHold()
	}
	m.reach(s)
}

// passesHolds reports whether reaper p may mark the record. If it may not, it
// rewrites the record where markHeld does, and begins again.
func (m *model) passesHolds(s modelState, p int) bool {
	r := s.reapers[p]
	switch {
	case !s.holds.held:
		return true
	case s.holds.rewritten && (s.holds.epoch == r.epoch || !m.has(ruleRewriteEpoch)):
		return (s.holds.late && m.has(rulePassHolds)) || !m.has(ruleAwaitHolds)
	case !s.sentinel:
		s.holds = modelHolds{held: true, attaches: s.holds.attaches, rewritten: true, epoch: r.epoch}
		if m.has(ruleRewrite) {
			s.members[heldMember].confirmed = false
		}
		s.reapers[p] = modelReaper{}
		m.reach(s)
	}
	return false
}

// isReaped checks that every ended lease is reaped. From any state, one new reaper on
// healthy members must remove all keys and records in two attempts, although each of
// its requests meets a new hold. known has the states that have passed.
func (m *model) isReaped(s modelState, known map[modelState]bool) bool {
	const stepsPerAttempt = 1 + 4*len(s.members)
	s.reapers = [2]modelReaper{}
	if s.sentinel || s.lost || known[s] {
		return true
	}
	known[s] = true
	for range 2 * stepsPerAttempt {
		s.releaseHold()
		s.takeHold()
		step := &model{without: m.without, healthy: true, seen: map[modelState]struct{}{}}
		step.reap(s, 0)
		s = step.queue[len(step.queue)-1] // The first is a restart.
	}
	for _, member := range s.members {
		if member.key || member.record != recordMissing {
			return false
		}
	}
	return true
}
