package main

import "slices"

var (
	readsWaitForClock = newRule("hdrC", "a linearizable read waits until its reading of the clock is closed")
	cleanIsAboveClock = newRule("mClean", "a linearizable read prefers a revision without a tail only at or above its reading of the clock")
)

// cleanest returns the highest closed revision from C on at which no member of
// the keys has a tail. If there is none, it returns the closed revision.
func (t *Task) cleanest(keys Keys, C int64) int64 {
	p := t.p
	W := p.closedFor(keys)
	if !t.w.enabled(cleanIsAboveClock) {
		C = max(C-10, p.C0)
	}
	for R := W; R >= C; R-- {
		if !slices.ContainsFunc(p.streams, func(s *Stream) bool { return p.w.keysOn(s.m.id, keys) != 0 && !s.clean(R) }) {
			return R
		}
	}
	return W
}

// linearizableRevision returns a revision that is closed for the keys and
// covers every response before the call.
func (t *Task) linearizableRevision(keys Keys) int64 {
	for {
		C, _, ok := t.add(0)
		if !ok {
			continue
		}
		if !t.w.enabled(readsWaitForClock) {
			return C
		}
		if t.closed(keys, C, t.w.enabled(waitsUseStampEpoch)) {
			return t.cleanest(keys, C)
		}
	}
}

func (t *Task) readOp(op *Op) {
	w, p := t.w, t.p
	if op.read != fencedRead {
		t.wait(false, func() bool { return p.closedFor(op.reads) > 0 })
	}
	switch op.read {
	case linearizableRead:
		if t.fastGet(op) || w.speculate && w.coin(0.5) && t.readSpeculatively(op) {
			return
		}
		R := t.linearizableRevision(op.reads)
		t.finishRead(op, R, min(R, p.closedFor(op.reads)))
	case serializableRead:
		R := p.closedFor(op.reads)
		t.finishRead(op, R, R)
	case pastRead:
		W := p.closedFor(op.reads)
		R := W - w.rng.Int63n(min(W, 20))
		t.finishRead(op, R, R)
	case fencedRead:
		t.readFenced(op)
	}
}

// finishRead responds with the state at the closed revision R. If R is
// compacted, the client gets an error, which is not recorded.
func (t *Task) finishRead(op *Op, rev, R int64) {
	if st, ok := t.snapshot(op.reads, R); ok {
		t.complete(op, rev, st.encode(nil, op.reads))
	}
}

// readFenced reads a key at a new stamp, and sets the slot's clock to that
// stamp so that no lower one commits there later.
func (t *Task) readFenced(op *Op) {
	w := t.w
	member, slots := w.memberOf(op.rkey), []int{w.slotOf(op.rkey)}
	for {
		out := t.submit(member, &Queued{op: op, slots: slots, build: func(T int64, _ SingleWriter) *Guarded {
			return &Guarded{op: op, T: T, slots: slots, mark: slots}
		}})
		if out.status == inDoubt { // a read needs no resolution
			t.p.clearInDoubt(slots)
		}
		if out.status == done {
			t.complete(op, out.T, out.result)
			return
		}
		if w.cross > 0 && out.status == rejected {
			t.resolveBlockingLocks(member, slots)
		}
	}
}

// respondIfNoop responds from a snapshot if the operation changes nothing
// there. It returns false if the operation has to write.
func (t *Task) respondIfNoop(op *Op) bool {
	keys := op.needs()
	R := t.linearizableRevision(keys)
	st, ok := t.snapshot(keys, min(R, t.p.closedFor(keys)))
	if !ok {
		return true // compacted: the client gets an error
	}
	evs, result := op.try(st, 1)
	if len(evs) > 0 {
		return false
	}
	t.complete(op, R, op.withReads(result, &st, &st))
	return true
}
