package main

import "slices"

// A process that holds the clock reads a key beside its own writes: it does not wait until all that it has on its way has landed. It answers at the
// last stamp that it has counted, because it knows of everything that may still land on the key at or below that.

var (
	besideIsIdle   = newRule("bIdle", "who reads beside writes has nothing on its way on the key's slot when it begins")
	besideDecides  = newRule("bDecide", "nor does it decide a transaction on a member that it has not locked")
	besideIsAlone  = newRule("bAlone", "what others have sent before the hold began is closed for the key")
	besideIsProved = newRule("bProve", "the member that is read is in the epoch of the hold")
	besideIsFree   = newRule("bFree", "the key's slot is not locked there, or a part may be missing that is decided")
	besideIsOfThen = newRule("bLater", "nor has it a higher clock than what is answered, or the key may have been deleted later")
	besideIsInIt   = newRule("bEpoch", "that stamp is of the hold's epoch: the next one may have begun below it, and changed the key")
	besideIsGone   = newRule("bGone", "a key that is not there was not there at that stamp either only if none was counted since, where no clock of its slot says so")
	besideHasParts = newRule("bParts", "the slot is left unread only if the process's transactions across members are closed for the key")
	besideIsThere  = newRule("bThere", "without its slot, only a key that is there is answered")
	besideIsShown  = newRule("bShown", "some member has shown the stamp that is answered, or a later one: or others would read less, and the next epoch would give it out again")
)

// glance is what a member says of a key and its slot.
type glance struct {
	epoch, F, clock int64
	locked          bool
	keys            State
}

// readBeside answers a read of one key. False: it has to go the usual way.
func (t *Task) readBeside(op *Op) bool {
	w, p := t.w, t.p
	if !p.counts() || op.reads&(op.reads-1) != 0 {
		return false
	}
	C, epoch := p.hold.clock, p.hold.epoch
	m, slot := w.members[0], 0
	for k := range op.reads.each {
		m, slot = w.members[w.memberOf(k)], w.slotOf(k)
	}
	quiet := p.closedFor(op.reads) >= C // all that was counted is known: the key is read where it lies, and nothing else of the member
	switch {
	case quiet:
	case (p.busy[slot] || p.unsure[slot] > 0) && w.holds(besideIsIdle),
		p.deciding > 0 && w.holds(besideDecides),
		p.closedFor(op.reads) < p.hold.since && w.holds(besideIsAlone):
		return false
	}
	brief := !quiet && (p.closedFor(op.reads) >= p.crossed || !w.holds(besideHasParts)) && w.coin(0.5) // no part is missing: the slot is not read
	r, ok := t.askOf(m, "glance", func() any {
		locked := m.lock[slot] != 0 || m.whole != 0
		return glance{epoch: m.epoch, F: m.F, clock: m.slots[slot], locked: locked, keys: m.keys}
	})
	if !ok {
		return false
	}
	g := r.(glance)
	switch {
	case g.epoch != epoch && w.holds(besideIsProved),
		!quiet && !brief && g.locked && w.holds(besideIsFree),
		!quiet && !brief && !g.locked && max(g.clock, g.F) > C && w.holds(besideIsOfThen):
		return false
	}
	for k := range op.reads.each {
		if brief && g.keys[k].ver == 0 && w.holds(besideIsThere) {
			return false
		}
		gone := quiet && g.keys[k].ver == 0
		if g.keys[k].stamp > C || gone && (!p.counts() || p.hold.clock != C) && w.holds(besideIsGone) {
			return false
		}
	}
	shown := func() bool { return quiet || p.highest() >= C || p.W >= C }
	ended := func(s *Stream) bool { return s.epoch > epoch }
	if w.holds(besideIsShown) && !t.wait(true, shown) || w.holds(besideIsInIt) && slices.ContainsFunc(p.streams, ended) {
		return false
	}
	w.beside++
	t.finish(op, C, g.keys.encode(nil, op.reads))
	return true
}
