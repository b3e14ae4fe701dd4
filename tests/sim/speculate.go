package main

import "slices"

// A linearizable read can read its keys at a closed revision while it reads the
// clock. The result also holds at the clock's revision, unless a stamp in between
// wrote one of the keys.

var (
	speculationChecksLog  = newRule("gUnchanged", "a speculative read is kept only if the log has no write to its keys above its revision")
	speculationWaitsForR  = newRule("gClosed", "a speculative read asks the log only once the clock's reading is closed for its keys")
	speculationNeedsLog   = newRule("gBegan", "a speculative read is kept only if the log reaches back to its revision")
	speculationSeesRanges = newRule("gRanges", "a write that names a range counts against a speculative read of any key in it")
)

// readSpeculatively responds to a linearizable read from a snapshot that may be
// older than the call. It returns false if the log does not prove it current.
//
// The library reads the clock and the snapshot at once. Their order does not
// matter, because the snapshot at a closed revision never changes.
func (t *Task) readSpeculatively(op *Op) bool {
	w, p := t.w, t.p
	W := p.closedFor(op.reads)
	beganLater := func(s *Stream) bool { return w.keysOn(s.m.id, op.reads) != 0 && W < s.C0 }
	if slices.ContainsFunc(p.streams, beganLater) && w.enabled(speculationNeedsLog) {
		return false
	}
	st, ok := t.snapshot(op.reads, W)
	if !ok {
		return false
	}
	var R int64
	if w.enabled(speculationWaitsForR) {
		R = t.linearizableRevision(op.reads)
	} else if R, _, ok = t.add(0); !ok {
		return false
	}
	if R = max(R, W); p.written(op.reads, W, R) && w.enabled(speculationChecksLog) {
		return false
	}
	t.complete(op, R, st.encode(nil, op.reads))
	return true
}

// written reports whether the log has a stamp in (from, to] that may have written
// one of the keys.
func (p *Process) written(keys Keys, from, to int64) bool {
	writes := func(t Touch) bool { return t.keys&keys != 0 && (t.named || p.w.enabled(speculationSeesRanges)) }
	for T := from + 1; T <= to; T++ {
		if slices.ContainsFunc(p.locations[T], func(at StampLocation) bool { return slices.ContainsFunc(at.e.touches, writes) }) {
			return true
		}
	}
	return false
}
