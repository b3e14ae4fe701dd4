package lease

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// This file models the end of one grant on two members, and explores every order
// of the requests of two reapers, of writers, and of one rebuild. A reaper may skip
// any member, and may die at any step. Moves and later grants of the id are not
// modeled. model_holds_test.go adds transactions, and checks progress.

// rule is a part of the protocol that the model can leave out.
type rule string

const (
	ruleOwnTimer    rule = "a revoked timer proves the end only if the sentinel was on it"
	ruleReadMissing rule = "a record that the cache lacks is read"
	ruleReadEpoch   rule = "a read of a record compares the epoch"
	ruleMarkEpoch   rule = "a mark compares the epoch"
	ruleKeepDead    rule = "a dead record stays while another may be live"
	ruleReplyLast   rule = "a reply needs every member"
	ruleConfirm     rule = "a put needs the sentinel after the record"

	ruleAwaitHolds   rule = "a mark waits for the holds that are older than the rewrite"
	ruleRewrite      rule = "a rewrite voids the confirmations of a record"
	ruleRewriteEpoch rule = "a rewrite counts only in its epoch"
	rulePassHolds    rule = "a mark does not wait for later holds"
)

type modelRecord uint8

const (
	recordMissing modelRecord = iota
	recordLive
	recordDead
)

type modelMember struct {
	epoch     uint8
	record    modelRecord
	late      bool // the record was put after the sentinel had gone
	confirmed bool
	key       bool
}

type reaperStep uint8

const (
	stepBegin reaperStep = iota
	stepStopTimer
	stepRead
	stepMark
	stepDelete
	stepRemove
)

type modelReaper struct {
	step    reaperStep
	epoch   uint8
	served  [2]bool // the members that have had this step's request
	seen    [2]modelRecord
	skipped bool
}

type modelState struct {
	epoch           uint8 // of the coordinator: 0, or 1 after the rebuild
	lost            bool  // the rebuild is under way
	sentinel, timed bool
	mayPut          [2]bool // by epoch: a put of a record may still arrive
	members         [2]modelMember
	reapers         [2]modelReaper

	holds modelHolds

	lostKey, reported bool
}

// violation returns the invariant that a state breaks, or "".
func (s modelState) violation() string {
	for _, m := range s.members {
		switch {
		case m.key && m.record == recordMissing:
			return "no reaper can find a key"
		case m.key && s.reported:
			return "a key outlives the reported end"
		}
	}
	if s.sentinel && (s.lostKey || s.reported) {
		return "an ended lease is alive"
	}
	return ""
}

// model is a breadth-first search.
type model struct {
	without rule
	healthy bool // no reaper skips a member
	seen    map[modelState]struct{}
	queue   []modelState
}

// explore returns the first violation, and the number of states that it has reached.
func explore(without rule) (violation string, states int) {
	m := &model{without: without, seen: map[modelState]struct{}{}}
	for _, second := range []modelRecord{recordLive, recordMissing} { // Grant may skip a member.
		m.reach(modelState{
			sentinel: true, timed: true, mayPut: [2]bool{true},
			members: [2]modelMember{{record: recordLive}, {record: second}},
		})
	}
	reapable := map[modelState]bool{}
	for ; len(m.queue) > 0; m.queue = m.queue[1:] {
		s := m.queue[0]
		if v := s.violation(); v != "" {
			return fmt.Sprintf("%s: %+v", v, s), len(m.seen)
		}
		if !m.isReaped(s, reapable) {
			return fmt.Sprintf("an ended lease is never reaped: %+v", s), len(m.seen)
		}
		m.transact(s)
		m.expire(s)
		m.rebuild(s)
		for i := range 2 {
			m.write(s, i)
			m.reap(s, i)
		}
	}
	return "", len(m.seen)
}

func (m *model) has(r rule) bool { return m.without != r }

func (m *model) reach(s modelState) {
	if _, ok := m.seen[s]; !ok {
		m.seen[s] = struct{}{}
		m.queue = append(m.queue, s)
	}
}

func (s *modelState) endTimer() {
	s.sentinel = s.sentinel && !s.timed
	s.timed = false
}

// expire ends the timer, or restores a missing one.
func (m *model) expire(s modelState) {
	if s.sentinel && !s.timed {
		s.timed = true
		m.reach(s)
	} else {
		s.endTimer()
		m.reach(s)
	}
}

// rebuild loses the coordinator, raises each member, and restores the sentinel.
func (m *model) rebuild(s modelState) {
	if s.epoch == 1 {
		return
	}
	if !s.lost {
		s.lost, s.sentinel, s.timed = true, false, false
		m.reach(s)
		return
	}
	for i := range s.members {
		next := s
		next.members[i].epoch = 1
		m.reach(next)
	}
	var live, dead, timely bool
	for i, member := range s.members {
		if member.epoch == 0 {
			return
		}
		live = live || member.record == recordLive
		dead = dead || member.record == recordDead
		timely = timely || (member.record == recordLive && !member.late)
		s.members[i].late = false
	}
	s.epoch, s.lost, s.sentinel = 1, false, live && !dead
	s.mayPut = [2]bool{1: s.sentinel}
	if !s.sentinel || timely { // A lease may return from a late record alone.
		m.reach(s)
	}
}

// write puts a member's record, confirms it, attaches a key, or detaches that.
func (m *model) write(s modelState, i int) {
	switch member := &s.members[i]; {
	case member.key:
		member.key = false
	case member.record == recordMissing && s.mayPut[member.epoch]:
		s.mayPut[member.epoch] = false
		member.record, member.late = recordLive, !s.sentinel
	case member.record != recordLive:
	case member.confirmed:
		member.key = true
	default:
		member.confirmed = s.sentinel || !m.has(ruleConfirm)
	}
	m.reach(s)
}

// reap takes each step that reaper p can take.
func (m *model) reap(s modelState, p int) {
	r := &s.reapers[p]
	restarted := s
	restarted.reapers[p] = modelReaper{}
	m.reach(restarted)

	switch r.step {
	case stepBegin:
		r.epoch = s.epoch
		switch {
		case s.lost:
			return
		case !s.sentinel:
			r.step = stepRead
		case s.timed || !m.has(ruleOwnTimer):
			r.step = stepStopTimer
		default:
			return
		}
		m.reach(s)
	case stepStopTimer:
		r.step = stepRead
		s.endTimer()
		m.reach(s)
	default:
		for i, served := range r.served {
			if !served {
				m.request(s, p, i)
			}
		}
	}
}

// request sends the request of reaper p's step to member i. If a guard fails, it
// reaches no state, because the reaper begins again.
func (m *model) request(s modelState, p, i int) {
	r, member := &s.reapers[p], &s.members[i]
	r.served[i] = true
	assume := func(seen modelRecord, skipped bool) {
		if m.healthy {
			return
		}
		next := s
		next.reapers[p].seen[i] = seen
		next.reapers[p].skipped = r.skipped || skipped
		m.advance(next, p)
	}
	switch {
	case r.step == stepRead:
		assume(recordLive, false) // from the cache, or unavailable until the mark
		if !m.has(ruleReadMissing) {
			assume(recordMissing, false)
		}
		if member.epoch > r.epoch && m.has(ruleReadEpoch) {
			return
		}
		r.seen[i] = member.record
	case r.step == stepMark && r.seen[i] == recordLive:
		assume(recordMissing, true) // unavailable or full
		if member.epoch != r.epoch && m.has(ruleMarkEpoch) {
			return
		}
		if member.record == recordLive {
			if i == heldMember && !m.passesHolds(s, p) {
				return
			}
			*member = modelMember{epoch: member.epoch, record: recordDead, key: member.key}
		}
		r.seen[i] = member.record
	case r.step == stepDelete && r.seen[i] == recordDead:
		if member.record != recordDead {
			return
		}
		s.lostKey = s.lostKey || member.key
		member.key = false
	case r.step == stepRemove && member.record == recordDead && !member.key:
		member.record = recordMissing
	}
	m.advance(s, p)
}

// advance moves reaper p to its next step once both members are served.
func (m *model) advance(s modelState, p int) {
	r := &s.reapers[p]
	if r.served != [2]bool{true, true} {
		m.reach(s)
		return
	}
	r.served = [2]bool{}
	switch r.step {
	case stepDelete:
		s.reported = s.reported || !r.skipped || !m.has(ruleReplyLast)
		mayRemove := !r.skipped || !m.has(ruleKeepDead)
		*r = modelReaper{}
		if mayRemove {
			r.step = stepRemove
		}
	case stepRemove:
		r.step = stepBegin
	default:
		r.step++
	}
	m.reach(s)
}

func TestModelKeepsTheInvariants(t *testing.T) {
	tier.Set(t, tier.Long)
	violation, states := explore("")
	t.Logf("%d states", states)
	require.Empty(t, violation)
}

func TestModelNeedsEveryRule(t *testing.T) {
	tier.Set(t, tier.Long)
	for _, r := range []rule{
		ruleOwnTimer, ruleReadMissing, ruleReadEpoch, ruleMarkEpoch, ruleKeepDead, ruleReplyLast, ruleConfirm,
		ruleAwaitHolds, ruleRewrite, ruleRewriteEpoch, rulePassHolds,
	} {
		violation, _ := explore(r)
		require.NotEmpty(t, violation, "the model needs no rule that %s", r)
		t.Logf("unless %s, %s", r, violation)
	}
}
