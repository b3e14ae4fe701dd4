package main

import "slices"

// Decision is the record that makes the parts of a transaction sure: it lies on the primary, with all that is needed to land them. It may
// be one of several transactions, each with its own stamp.
type Decision struct {
	id, epoch int64
	W         int64   // its manifests': the writer's
	shares    []Share // the primary's is the first
	parts     [][]Event
	ops       []*Op
	stamps    []int64 // of ops, ascending
	pinned    bool    // the primary is not locked
	pins      []Pin   // but its keys are to be like that
}

func (d *Decision) lowest() int64  { return d.stamps[0] }
func (d *Decision) highest() int64 { return d.stamps[len(d.stamps)-1] }

// of are the events of one of its stamps.
func of(evs []Event, T int64) (own []Event) {
	for _, e := range evs {
		if e.T == T {
			own = append(own, e)
		}
	}
	return own
}

// Part says which part of a stamp a revision brought, and which members have one, as bits.
type Part struct {
	T     int64
	i, on int
}

var (
	decideNeedsLocks     = newRule("awDecide", "a decision demands that the primary's locks are held")
	decisionsRaiseClock  = newRule("awDecClk", "a decision raises clock")
	partsRaiseClock      = newRule("xPartClk", "the other parts raise clock, too")
	partsKeepEpoch       = newRule("xPartEpoch", "")
	wholePartsRaiseFence = newRule("xWholeFence", "a part on a whole member raises its fence")
	togetherOrNotAtAll   = newRule("xLowest", "the fence is below the lowest stamp of a decision, or none of it lands")
	slotsGetTheHighest   = newRule("xHighest", "the slots of a decision get its highest stamp as their clock")
)

// decide lands the primary's part, and the record that makes the others sure.
func (w *World) decide(m *Member, epoch int64, d *Decision) any {
	if m.epoch != epoch {
		return LockReply{st: wrongEpoch}
	}
	held := !d.pinned && m.holdsLocks(d.id, d.shares[0]) || d.pinned && (w.pinsHold(m, d) || !w.holds(pinsDecide))
	held = held && (!m.givenUp[d.id] || !w.holds(notesAreFinal))
	least := d.lowest()
	if !w.holds(togetherOrNotAtAll) {
		least = d.highest()
	}
	if m.F >= least || !held && w.holds(decideNeedsLocks) {
		return w.refuseDecision(m, d, held)
	}
	if len(d.shares) > 1 {
		m.decisions[d.id] = d
	}
	w.landPart(m, d, 0)
	return LockReply{}
}

func (w *World) refuseDecision(m *Member, d *Decision, held bool) any {
	rv := m.revision()
	w.note(m, &rv, Manifest{epoch: d.epoch, W: d.W, entries: surrendered(d.stamps)}, w.holds(refusalsRaiseClock))
	m.commit(rv)
	if held {
		return LockReply{st: refused}
	}
	return LockReply{st: locksLost}
}

var (
	pinsDecide    = newRule("xPins", "a decision on a primary that is not locked demands that its keys are as they were read, and no slot has a higher clock")
	notesAreFinal = newRule("xNote", "who gives up a transaction leaves a note on its primary, which keeps it from being decided")
)

// pinsHold tells whether a primary that is not locked is as it was read.
func (w *World) pinsHold(m *Member, d *Decision) bool {
	return m.whole == 0 &&
		!slices.ContainsFunc(d.shares[0].slots, func(s int) bool { return m.slots[s] >= d.lowest() || m.lock[s] != 0 }) &&
		!slices.ContainsFunc(d.pins, func(p Pin) bool { return m.keys[p.key].nmod != p.n })
}

// giveUp notes that a transaction never will be decided, unless it was and has a record of its own.
func (w *World) giveUp(m *Member, id int64) any {
	d := m.decisions[id]
	if d == nil && !m.givenUp[id] {
		m.givenUp[id] = true
		m.commit(m.recorded())
	}
	return d
}

// apply lands another part, once.
func (w *World) apply(m *Member, d *Decision, i int) any {
	if m.holdsLocks(d.id, d.shares[i]) {
		w.landPart(m, d, i)
	}
	return LockReply{}
}

// members are those that have a part, as bits.
func (d *Decision) members() (on int) {
	for _, sh := range d.shares {
		on |= 1 << sh.member
	}
	return on
}

// landPart lands part i: events, locks, mark.
func (w *World) landPart(m *Member, d *Decision, i int) {
	rev, first := m.nextRevision(), i == 0
	rv := m.recorded()
	for _, e := range d.parts[i] {
		rv.evs = append(rv.evs, m.store(e, rev))
	}
	sh := d.shares[i]
	if sh.whole {
		m.whole = 0
		if m.epoch == d.epoch && m.F < d.highest() && w.holds(wholePartsRaiseFence) {
			m.F = d.highest()
			rv.F, rv.fence = d.highest(), true
		}
	}
	clock := d.highest()
	if !w.holds(slotsGetTheHighest) {
		clock = d.lowest()
	}
	for _, s := range sh.slots {
		m.lock[s], m.slots[s] = 0, clock
	}
	var es []Entry
	for _, T := range d.stamps {
		es = append(es, Entry{T: T, landed: true, part: &Part{T, i, d.members()}, touches: w.touchesOf(of(d.parts[i], T))})
	}
	epoch := d.epoch
	if !w.holds(partsKeepEpoch) {
		epoch = m.epoch
	}
	w.note(m, &rv, Manifest{epoch: epoch, W: d.W, entries: es}, first && w.holds(decisionsRaiseClock) || !first && w.holds(partsRaiseClock))
	for j, T := range d.stamps {
		w.landedAt(d.ops[j], T, of(rv.evs, T), first)
	}
	m.commit(rv)
}
