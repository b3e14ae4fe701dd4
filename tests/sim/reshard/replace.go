package main

import "slices"

// With -lose, one member at a time goes down and returns, the home included. Two
// commands replace it, on one etcd or on two, beside the movers and with the same
// faults. Any rebuild finishes the work of a command that has died. A replaced key
// must have the value that the run named in the topology has loaded, and writes to
// an old etcd may be lost.

var (
	barsVersion    = newRule("bar", "a version gets no clock once a replacer has frozen one of its members")
	dropsInFreeze  = newRule("dropEpoch", "a replacer drops parts only of decisions read in its freeze")
	numbersByEpoch = newRule("cutVersion", "a replacement takes its version from the epoch of its freeze")
	leavesGap      = newRule("cutGap", "a cut leaves more revisions unused than the lost member may have had")
	checksRun      = newRule("run", "a new etcd gets the topology only if it has the claim of the run that it names")
	voidsIntent    = newRule("voidIntent", "a new clock voids the intent of a replacement")
	finishesIntent = newRule("finishIntent", "a rebuild finishes a replacement whose freeze has expired")
)

// cutGap is how many revisions a cut leaves unused.
const cutGap = 1_000_000

// Claim is an etcd's import record. The zero Claim stands for none.
type Claim struct {
	run    int
	loaded [keys]int // what the run has loaded
}

// Intent is a replacement that has been prepared up to its freeze. It is
// immutable.
type Intent struct {
	base       *Topology // it has the layout by which the keys were loaded
	lost, next *Member
	claim      Claim
	clocks     int // how many there had been when it was recorded; only checks read it
}

// lose makes a member of the layout unreachable, or reachable again. The same
// member fails until a version without it has a clock.
func (w *World) lose() {
	t := w.current
	if w.victim == nil || w.clocks[w.lastEpoch] == t && !t.layout.has(w.victim) && !t.other.has(w.victim) {
		w.victim = pick(w, t.layout.members()...)
	}
	if m := w.victim; m.witness == 0 && (w.flip == nil || w.flip()) {
		w.flip = w.delay()
		w.execute(request{from: "fault", at: t.coordinator, kind: "lose or return", exec: func() {
			m.down = !m.down
			if m.down && w.successions && w.chance(0.5) {
				w.rollBack(m)
			}
		}}, " "+m.String())
	}
}

// replace is the command. It claims an etcd, which an earlier run may have
// claimed too, and loads any earlier values of the lost member's keys.
func (p *Process) replace() {
	var c Coordinator
	p.call(coordinator, "read clock", func() { c = *p.coord })
	p.follow(c.topology)
	p.follow(p.clocks[p.lastEpoch]) // The operator knows which members are in use.
	t := p.topology
	lost := p.lostIn(t)
	p.follow(p.read(survivorOf(t, lost), "read topology").topology)

	if p.claimed == nil || p.claimed == lost || p.claimed.topology != nil || p.chance(0.5) {
		p.claimed = p.newMember()
	}
	p.nonces++
	next, claim := p.claimed, Claim{run: p.nonces}
	for key, m := range t.layout {
		if m == lost {
			claim.loaded[key] = pick(p.World, 0, lost.values[key], -claim.run)
		}
	}
	p.try(next, "claim etcd", func() bool {
		if next.topology == nil {
			next.claim, next.values = claim, claim.loaded
		}
		return next.topology == nil
	})
	p.awaitThaw()
	p.cut(&Intent{base: t, lost: lost, next: next, claim: claim}, false)
}

// lostIn returns the member that an operator would name: it is unreachable, a
// dead replacer has barred its return, or another run has taken over its etcd.
func (p *Process) lostIn(t *Topology) *Member {
	barred := slices.ContainsFunc(t.layout[:], func(m *Member) bool { return m.barred == t })
	for _, m := range t.layout {
		if m == t.added && m.claim.run != t.run || m == p.victim && (m.down || barred) {
			return m
		}
	}
	panic(abandoned{})
}

// survivorOf returns the other member of the layout. It must also belong to any
// version that the lost member may have committed unnoticed.
func survivorOf(t *Topology, lost *Member) *Member {
	survivors := slices.DeleteFunc(t.layout.members(), func(m *Member) bool { return m == lost })
	require(t.layout.has(lost) && len(survivors) == 1)
	require(t.stage != copying || t.home != lost || t.other.has(survivors[0]))
	return survivors[0]
}

// finishReplacement carries out an intent that the coordinator still has.
func (p *Process) finishReplacement() {
	if !p.losses || !p.enabled(finishesIntent) {
		return
	}
	var found *Intent
	p.call(coordinator, "read intent", func() { found = p.coord.intent })
	if found != nil {
		p.follow(found.base)
		// The ordinary rebuild goes on if the intent cannot be carried out.
		p.attempt(func() { p.cut(found, true) })
	}
}

// cut replaces a member in a freeze. finishing is true if the intent is the one on the
// coordinator, and false for the command.
func (p *Process) cut(in *Intent, finishing bool) {
	var c Coordinator
	p.call(coordinator, "read clock", func() { c = *p.coord })
	p.follow(c.topology)
	t := p.topology
	require(t.layout == in.base.layout)
	p.freeze(Change{intent: in, finishing: finishing, next: func(epoch, start int) *Topology { return p.afterCut(t, *in, epoch, start) }})
}

// recordIntent returns the intent that a change leaves on the coordinator, or nil.
func (p *Process) recordIntent(c Change) *Intent {
	if c.intent == nil {
		return nil
	}
	mine := *c.intent
	if !c.finishing {
		mine.clocks = len(p.clocks)
	}
	return &mine
}

// drainSurvivor drops the parts for the lost member, and frees the survivor's lock
// without asking the lost member for a decision.
func (p *Process) drainSurvivor(survivor, lost *Member, epoch int) {
	now := p.read(survivor, "read decisions")
	require(now.epoch == epoch || !p.enabled(dropsInFreeze))
	for _, t := range now.decisions {
		p.call(survivor, "remove decision", func() {
			p.torn = p.torn || lost.lock == t && p.current.layout.has(lost)
			survivor.decisions = slices.DeleteFunc(slices.Clone(survivor.decisions), func(d *Txn) bool { return d == t })
		})
	}
	p.try(survivor, "unlock", func() bool {
		if survivor.epoch != epoch && p.enabled(guardsUnlock) {
			return false
		}
		if t := survivor.lock; t != nil {
			p.dropped = p.dropped || t.members[0] == lost
			survivor.lock = nil
		}
		return true
	})
}

// afterCut returns the version that replaces a member of t.
func (p *Process) afterCut(t *Topology, in Intent, epoch, last int) *Topology {
	after := *t
	after.version, after.first = t.version+1, last+1
	// Each freeze has one freezer and commits at most one version, so this is above
	// any that only the lost member has, and differs from any other replacer's.
	if p.enabled(numbersByEpoch) {
		after.version = epoch - reshardedEpochs
	}
	if p.enabled(leavesGap) {
		after.first += cutGap
	}
	after.home, after.added, after.run = survivorOf(t, in.lost), in.next, in.claim.run
	for key := range keys {
		if t.layout[key] == in.lost {
			after.layout[key] = in.next
		}
		if t.other[key] == in.lost {
			after.other[key] = in.next
		}
	}
	if t.stage == copying {
		after.stage = aborting
	}
	return &after
}

// admitted reports whether a member may get the records of a version.
func (p *Process) admitted(m *Member, t *Topology) bool {
	return m != t.added || m.claim.run == t.run || !p.enabled(checksRun)
}
