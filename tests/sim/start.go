package main

import "slices"

var startsFinishDecisions = newRule("awStartDec", "a starting process finishes the decisions at or below the start of its log")

// start serves each member as soon as it responds. When all have, it fences
// them at one reading of the clock, where the merged log starts.
func (t *Task) start() {
	w, p := t.w, t.p
	for _, s := range p.streams {
		w.spawn(p, false, func(t *Task) { t.begin(s) })
	}
	t.wait(false, func() bool { return !slices.ContainsFunc(p.streams, func(s *Stream) bool { return !s.ready }) })
	for {
		C, epoch, ok := t.add(0)
		if !ok || !t.fenceStart(C, epoch) {
			continue
		}
		t.waitForFences(C, epoch)
		if w.enabled(startsFinishDecisions) && !t.finishDecisions(C) {
			continue
		}
		p.C0, p.W, p.ready = C, C, true
		for _, s := range p.streams {
			s.startFrozenAt(C)
		}
		p.advance()
		w.log("p%d ready C=%d", p.id, C)
		return
	}
}

// begin opens a member's stream and fences the member at a reading of the
// clock. Only parts can then commit at or below that reading. Their keys are
// locked, and stay frozen at revision 0.
func (t *Task) begin(s *Stream) {
	w, p := t.w, t.p
	for s.pos < 0 {
		if r, ok := t.callMember(s.m, "open", func() any { return len(s.m.log) }); ok {
			p.open(s, r.(int))
		}
	}
	for {
		C, epoch, ok := t.add(0)
		if !ok {
			continue
		}
		r, ok := t.callMember(s.m, "begin fence", func() any { return w.raiseFence(s.m, epoch, C) })
		if !ok {
			continue
		}
		switch resp := r.(FenceResponse); {
		case resp.refused:
			t.settle(s, C)
		case resp.epoch != epoch:
			t.syncEpoch()
			continue
		default:
			p.noteRaise(s.m.id, resp)
		}
		if t.wait(true, func() bool { return s.fenced() >= C }) {
			s.C0, s.W, s.ready = C, C, true
			p.advance()
			w.log("p%d serves M%d at %d", p.id, s.m.id, C)
			return
		}
	}
}

// fenceStart raises all fences to C, and reports whether it succeeded.
func (t *Task) fenceStart(C, epoch int64) bool {
	w, good := t.w, true
	for _, m := range w.members {
		r, ok := t.callMember(m, "start fence", func() any { return w.raiseFence(m, epoch, C) })
		if ok && r.(FenceResponse).refused {
			good = good && t.settle(t.p.streams[m.id], C)
			continue
		}
		good = good && ok && r.(FenceResponse).epoch == epoch
		if good {
			t.p.noteRaise(m.id, r.(FenceResponse))
		}
	}
	return good
}

// waitForFences waits until every stream has shown a fence at or above C.
func (t *Task) waitForFences(C, epoch int64) {
	shown := func() bool {
		return !slices.ContainsFunc(t.p.streams, func(s *Stream) bool { return s.fenced() < C })
	}
	for !t.wait(true, shown) {
		if t.w.enabled(raisesAreNoted) {
			t.fence(t.w.allKeys(), C, epoch)
		}
	}
}

// finishDecisions applies all parts of the decisions at or below C. The log
// cannot wait for them, because their first parts may precede its streams.
func (t *Task) finishDecisions(C int64) bool {
	w, p := t.w, t.p
	for _, m := range w.members {
		r, ok := t.callMember(m, "read decisions", func() any { return m.decidedBelow(C) })
		if !ok {
			return false
		}
		for _, d := range r.([]*Decision) {
			if !t.rollForward(d, m.id) {
				return false
			}
		}
	}
	for _, m := range w.members {
		r, ok := t.callMember(m, "read revision", func() any { return len(m.log) })
		if !ok {
			return false
		}
		t.wait(false, func() bool { return p.streams[m.id].pos >= r.(int) })
	}
	return true
}

func (m *Member) decidedBelow(C int64) (ds []*Decision) {
	for _, d := range m.decisions {
		if d.lowest() <= C {
			ds = append(ds, d)
		}
	}
	// Sort, because map order would make the run nondeterministic.
	slices.SortFunc(ds, func(a, b *Decision) int { return int(a.lowest() - b.lowest()) })
	return ds
}
