package main

import "slices"

// The owner of the clock can get a key without waiting for its writes to other
// keys. It responds at the last stamp that it allocated, because it knows every
// write at or below that stamp which may still commit on the key.

var (
	fastGetNeedsIdleSlot     = newRule("bIdle", "a fast get requires that the process has no write in flight or in doubt on the slot")
	fastGetNeedsNoDecision   = newRule("bDecide", "a fast get requires that the process is not deciding a transaction, whose primary may be unlocked")
	fastGetNeedsOthersClosed = newRule("bAlone", "a fast get requires that all stamps from before the clock was acquired are closed for the key")
	fastGetChecksEpoch       = newRule("bProve", "a fast get requires the member to be in the owner's epoch")
	fastGetChecksLock        = newRule("bFree", "a fast get requires an unlocked slot, or a decided part may be missing")
	fastGetChecksSlotClock   = newRule("bLater", "a fast get requires the slot's clock and the fence to be at most its revision, or the key may have been deleted later")
	fastGetChecksStreams     = newRule("bEpoch", "a fast get requires that no stream shows a newer epoch, which may have reused its revision")
	fastGetChecksAbsence     = newRule("bGone", "a fast get that reads no slot clock reports an absent key only if no stamp was allocated meanwhile")
	fastGetNeedsParts        = newRule("bParts", "a fast get skips the slot only if the process's two-phase commits are closed for the key")
	fastGetNeedsKey          = newRule("bThere", "a fast get that skips the slot responds only for a key that exists")
	fastGetNeedsStampSeen    = newRule("bShown", "a fast get waits until a member has shown its revision, or others could read a lower one and a new epoch could reuse it")
)

// slotState is a member's response to a fast get.
type slotState struct {
	epoch, F, clock int64
	locked          bool
	keys            State
}

// fastGet responds to a linearizable read of one key. It returns false if the
// fast path does not apply; the caller then waits for the clock's revision to
// close.
func (t *Task) fastGet(op *Op) bool {
	w, p := t.w, t.p
	if !p.holdsClock() || op.reads&(op.reads-1) != 0 {
		return false
	}
	C, epoch := p.hold.clock, p.hold.epoch
	m, slot := w.members[0], 0
	for k := range op.reads.each {
		m, slot = w.members[w.memberOf(k)], w.slotOf(k)
	}
	// If every allocated stamp is closed, reading the key alone suffices.
	allClosed := p.closedFor(op.reads) >= C
	switch {
	case allClosed:
	case (p.busy[slot] || p.inDoubtSlots[slot] > 0) && w.enabled(fastGetNeedsIdleSlot),
		p.deciding > 0 && w.enabled(fastGetNeedsNoDecision),
		p.closedFor(op.reads) < p.hold.since && w.enabled(fastGetNeedsOthersClosed):
		return false
	}
	// The slot need not be read if no part can be missing.
	skipSlot := !allClosed && (p.closedFor(op.reads) >= p.lastCrossStamp || !w.enabled(fastGetNeedsParts)) && w.coin(0.5)
	r, ok := t.callMember(m, "fast get", func() any {
		locked := m.lock[slot] != 0 || m.whole != 0
		return slotState{epoch: m.epoch, F: m.F, clock: m.slots[slot], locked: locked, keys: m.keys}
	})
	if !ok {
		return false
	}
	g := r.(slotState)
	switch {
	case g.epoch != epoch && w.enabled(fastGetChecksEpoch),
		!allClosed && !skipSlot && g.locked && w.enabled(fastGetChecksLock),
		!allClosed && !skipSlot && !g.locked && max(g.clock, g.F) > C && w.enabled(fastGetChecksSlotClock):
		return false
	}
	for k := range op.reads.each {
		if skipSlot && g.keys[k].ver == 0 && w.enabled(fastGetNeedsKey) {
			return false
		}
		absent := allClosed && g.keys[k].ver == 0
		if g.keys[k].stamp > C || absent && (!p.holdsClock() || p.hold.clock != C) && w.enabled(fastGetChecksAbsence) {
			return false
		}
	}
	shown := func() bool { return allClosed || p.highest() >= C || p.W >= C }
	ended := func(s *Stream) bool { return s.epoch > epoch }
	if w.enabled(fastGetNeedsStampSeen) && !t.wait(true, shown) || w.enabled(fastGetChecksStreams) && slices.ContainsFunc(p.streams, ended) {
		return false
	}
	w.fastGets++
	t.complete(op, C, g.keys.encode(nil, op.reads))
	return true
}
