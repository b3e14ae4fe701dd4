package main

import (
	"cmp"
	"slices"
)

var (
	judgesMembers    = newRule("judge", "a freezer refuses a member that is behind its witness")
	needsItsVersion  = newRule("surveyVersion", "a freezer needs its version complete on all members, unless it gives one up")
	endsAnyClock     = newRule("endAny", "a freezer ends the clock, and any rebuild, before it raises a member")
	hasOneFreezer    = newRule("oneFreezer", "a freezer ends only the clock that it has read")
	swapsEpoch       = newRule("swapEpoch", "a freezer raises a member only from the epoch that it has read")
	comparesTopology = newRule("sameTopology", "a freezer raises a member only with the topology that it has read")
	appliesDecided   = newRule("drain", "a freezer applies all decisions")
	freesLocks       = newRule("unlock", "a freezer frees the locks of undecided transactions")
	guardsUnlock     = newRule("unlockEpoch", "a freezer frees locks only in the epoch of its freeze")
	confirmsFreeze   = newRule("confirm", "a freezer commits only if all members are still in its freeze after the drain")
	guardsCommit     = newRule("commitEpoch", "a topology commits only while the home member is in the epoch of the freeze")
)

// Change is one change of the topology. Only next is required.
type Change struct {
	inUse     bool         // the freezer is a process, and ends only the clock that it uses
	successor *Coordinator // it replaces the coordinator
	intent    *Intent      // it gives up a member
	finishing bool         // the intent is the coordinator's, and counts only while that has it

	frozen func(epoch int) // runs once no key can change
	next   func(epoch, start int) *Topology
}

// freeze commits the next version of the topology. Movers and both kinds of
// replacers call it.
func (p *Process) freeze(c Change) {
	at := cmp.Or(c.successor, p.topology.coordinator)
	var was Coordinator
	p.callAt(at, "read clock", func() { was = *at })
	require(!c.inUse || was.epoch == p.epoch)
	members, read := p.survey(c)
	highest := 0
	for _, m := range read {
		highest = max(highest, m.epoch)
	}
	epoch := p.epochAfter(was, highest)
	p.suspend(c, at, was)
	for i, m := range members {
		p.raise(c, m, read[i], epoch)
	}
	p.finishFreeze(c, at, epoch)
}

// survey reads the members that a freeze raises, and follows a later topology.
func (p *Process) survey(c Change) (members []*Member, read []Member) {
	t := p.topology
	if members = p.members(); c.intent != nil {
		members = []*Member{survivorOf(t, c.intent.lost), c.intent.next}
	}
	if !c.inUse && p.enabled(judgesMembers) {
		for _, m := range members {
			now := p.read(m, "judge")
			require(!now.behind())
		}
	}
	for _, m := range members {
		now := p.read(m, "survey")
		switch {
		case c.intent != nil && m == c.intent.next:
			require(now.topology == nil && now.claim == c.intent.claim)
		case c.intent != nil:
			// No rule helps if a replaced etcd has returned, and is all that the replacer can ask.
			require(now.topology != nil && !slices.Contains(p.replaced, m))
			p.follow(now.topology)
		case p.enabled(needsItsVersion):
			p.follow(now.topology)
			require(now.topology == t && now.barred != t && p.admitted(m, t) && (c.inUse || now.fence >= t.first))
		}
		read = append(read, now)
	}
	return members, read
}

// epochAfter returns the epoch of a freeze, given the members' highest.
func (p *Process) epochAfter(c Coordinator, highest int) int {
	if c.epoch != 0 && c.epoch >= highest {
		return freezeEpoch(c.epoch)
	}
	// The freezer that has ended the clock may be using the next epoch.
	highest = max(highest, c.claim)
	if highest++; isFreeze(highest) {
		highest++
	}
	return freezeEpoch(highest)
}

// suspend ends the clock of the next version's coordinator and, if the freezer reaches
// it, that of a coordinator that it replaces.
func (p *Process) suspend(c Change, at *Coordinator, was Coordinator) {
	var ok bool
	p.callAt(at, "end clock", func() {
		ok = at.epoch == was.epoch || !p.enabled(hasOneFreezer)
		if ok = ok && (!c.finishing || at.intent == c.intent && !at.note); !ok {
			return
		}
		if p.enabled(endsAnyClock) {
			*at = Coordinator{}
		}
		at.note, at.intent = true, p.recordIntent(c)
	})
	require(ok)
	if old := p.topology.coordinator; at != old && !p.chance(0.5) {
		p.callAt(old, "end old clock", func() { *old = Coordinator{note: true} })
	}
}

// raise raises a member to the epoch of a freeze, if it is as it was read. A survivor
// also records that its version has given up a member.
func (p *Process) raise(c Change, m *Member, was Member, epoch int) {
	t := p.topology
	p.try(m, "freeze", func() bool {
		if m.epoch != was.epoch && (p.enabled(swapsEpoch) || m.epoch > epoch) || m.claim != was.claim {
			return false
		}
		if (m.topology != was.topology || m.barred != was.barred) && p.enabled(comparesTopology) {
			return false
		}
		m.epoch = epoch
		if c.intent != nil && m != c.intent.next {
			p.checkBar(c)
			m.barred = t
		}
		return true
	})
}

// finishFreeze drains the members, commits the next version, and thaws.
func (p *Process) finishFreeze(c Change, at *Coordinator, epoch int) {
	from, home, start := p.topology, p.topology.home, 0
	if in := c.intent; in != nil {
		home = survivorOf(from, in.lost)
		p.drainSurvivor(home, in.lost, epoch)
		now := p.read(home, "read start")
		start = max(now.fence, now.highest, from.first)
	} else {
		start = p.readStart(epoch)
		p.drain(epoch)
	}
	if c.frozen != nil {
		c.frozen(epoch)
	}
	if c.intent == nil && p.enabled(confirmsFreeze) { // A cut commits on its only survivor.
		for _, m := range p.members() {
			require(p.read(m, "confirm").epoch == epoch)
		}
	}
	next := c.next(epoch, start)
	next.coordinator = at
	p.call(home, "commit", func() {
		if home.epoch != epoch && p.enabled(guardsCommit) {
			return
		}
		home.topology = next
		if c.intent != nil {
			p.checkCut(from, next, *c.intent)
			return
		}
		p.checkTopology(from, next)
		if at != from.coordinator {
			p.succeededIn = epoch
		}
		if next.layout.has(p.spare) {
			p.spare = p.newMember()
		}
	})
	p.callAt(at, "thaw", func() { at.note = false })
}

// advance returns a Change.next without a cut.
func advance(from *Topology, stage Stage, layout, other Layout) func(epoch, start int) *Topology {
	return func(_, start int) *Topology {
		next := &Topology{version: from.version + 1, stage: stage, layout: layout, other: other, home: from.home, first: start + 1}
		if !layout.has(next.home) {
			next.home = layout[0]
		}
		return next
	}
}

// change commits the next version of a move.
func (p *Process) change(stage Stage, layout, other Layout, frozen func(epoch int)) {
	p.sync()
	p.freeze(Change{inUse: true, frozen: frozen, next: advance(p.topology, stage, layout, other)})
}

// drain finishes all transactions while the members are frozen.
func (p *Process) drain(epoch int) {
	// No lock is taken any more, so they may be read before the decisions.
	var locked []*Member
	for _, m := range p.members() {
		if p.read(m, "read lock").lock != nil {
			locked = append(locked, m)
		}
	}
	if p.enabled(appliesDecided) {
		for _, m := range p.members() {
			for _, t := range p.read(m, "read decisions").decisions {
				p.finish(t)
			}
		}
	}
	if p.enabled(freesLocks) {
		for _, m := range locked {
			p.try(m, "unlock", func() bool {
				if m.epoch != epoch && p.enabled(guardsUnlock) {
					return false
				}
				m.lock = nil
				return true
			})
		}
	}
}
