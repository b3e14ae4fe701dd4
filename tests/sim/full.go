package main

// A full member refuses fences, so a starting process needs other evidence that
// no stamp up to its reading of the clock can still commit there. Except in
// allfull.go, a full member refuses nothing else. That is the worst case: it may
// have space again whenever a delayed write arrives.

var (
	refusalProvesNothing = newRule("fRefused", "a refused fence closes nothing: a delayed write can commit after the disarm")
	everyStampIsMarked   = newRule("fEvery", "without a fence, every unclosed stamp needs a mark, not just the highest")
	onlyOwnFenceSettles  = newRule("fOwn", "the fences of other members say nothing about a full one")
	evidenceAwaitsStream = newRule("fReach", "evidence counts once the full member's stream has reached a revision that was read after it")
	compactionKeepsProof = newRule("fCompact", "a compaction records its closed revision on the coordinator, because it discards the marks")
)

// maxProcesses limits the processes that fill starts.
const maxProcesses = 8

// fill makes a member full until a step, and starts a process beside it. Some
// requests that are on their way to the member arrive only after the disarm.
func (w *World) fill(m *Member, until int) {
	m.fullUntil = until
	m.strictlyFull = false
	w.log("M%d is FULL until %d", m.id, until)
	for _, message := range w.messages {
		if message.to == m && w.coin(0.5) {
			message.slow = until
		}
	}
	if len(w.procs) < maxProcesses {
		w.newIdleProcess()
	}
}

// mayFillBeforeBatch sometimes has a stamped batch refused, or delayed until its member's
// disarm. The rules exist for those cases, which a fill at a random step seldom hits.
func (t *Task) mayFillBeforeBatch(m *Member) {
	w := t.w
	if w.fills == 0 || w.faultFree || w.isFull(m) || len(w.procs) >= maxProcesses {
		return
	}
	switch {
	case w.coin(0.05):
		w.fillAll()
	case w.coin(0.1):
		w.fill(m, w.step+w.rng.Intn(4000))
		t.wait(false, func() bool { return !w.isFull(m) })
	}
}

// isFull reports whether a member refuses fences.
func (w *World) isFull(m *Member) bool { return m.fullUntil > w.step }

// evidence is what one member shows about the fate of stamps.
type evidence struct {
	F, closed int64
	marked    []int64 // in the revisions that are not compacted
}

func (m *Member) evidence() evidence {
	e := evidence{F: m.F, closed: m.closed}
	for _, rv := range m.log[max(m.compacted, 1)-1:] {
		for _, mf := range rv.manifests {
			for _, entry := range mf.entries {
				e.marked = append(e.marked, entry.T)
			}
		}
	}
	return e
}

// settle takes the place of a fence at C that a full member has refused. It
// reports whether it has found that no stamp up to C can still commit there,
// except for parts.
func (t *Task) settle(s *Stream, C int64) bool {
	w := t.w
	if w.enabled(refusalProvesNothing) && t.settledUpTo(s) < C {
		return false
	}
	if w.enabled(evidenceAwaitsStream) {
		r, ok := t.callMember(s.m, "read revision", func() any { return len(s.m.log) })
		if !ok {
			return false
		}
		t.wait(false, func() bool { return s.pos >= r.(int) })
	}
	s.settled = max(s.settled, C)
	w.settlements++
	t.p.advance()
	return true
}

// settledUpTo returns the revision up to which every stamp is below the member's
// fence, was closed by some process, or has a mark on any member.
func (t *Task) settledUpTo(s *Stream) int64 {
	w, upTo := t.w, s.W
	if r, ok := t.callCoordinator("read closed", func() any { return w.coord.closed }); ok {
		upTo = max(upTo, r.(int64))
	}
	marked := map[int64]bool{}
	for _, T := range t.learnAbandoned() {
		marked[T] = true
	}
	for _, m := range w.members {
		r, ok := t.callMember(m, "read evidence", func() any { return m.evidence() })
		if !ok {
			continue
		}
		e := r.(evidence)
		upTo = max(upTo, e.closed)
		if m == s.m || !w.enabled(onlyOwnFenceSettles) {
			upTo = max(upTo, e.F)
		}
		for _, T := range e.marked {
			marked[T] = true
			if !w.enabled(everyStampIsMarked) {
				upTo = max(upTo, T)
			}
		}
	}
	for marked[upTo+1] {
		upTo++
	}
	return upTo
}

// recordClosed stores a closed revision on the coordinator, before a compaction.
func (t *Task) recordClosed() {
	w, W := t.w, t.p.W
	if w.fills > 0 && w.enabled(compactionKeepsProof) {
		t.callCoordinator("record closed", func() any {
			w.coord.closed = max(w.coord.closed, W)
			return nil
		})
	}
}

// highestClosed returns the highest revision that any process has closed on all
// members.
func (w *World) highestClosed() (W int64) {
	for _, p := range w.procs {
		W = max(W, p.W)
	}
	return W
}

// checkFull lets a process write and compact, and then fills some members for
// good. It fails the run unless a new process can read all keys.
func (w *World) checkFull() {
	if w.fills == 0 || w.foreignWrites > 0 || w.acquires > 0 {
		return
	}
	w.drain() // A stamp of a dead process needs a fence, so none may be allocated later.
	if w.coin(0.5) {
		w.checkAllFull()
		return
	}
	w.runAlone("a process cannot write and compact", func(t *Task) {
		writing := w.keys
		for key := range w.keys {
			w.spawn(t.p, false, func(t *Task) {
				t.writeOp(w.beginOp(&Op{then: []Action{w.genPut(key)}}))
				writing--
			})
		}
		t.wait(false, func() bool { return writing == 0 })
		t.readOp(w.beginOp(&Op{read: linearizableRead, reads: w.allKeys()}))
		t.wait(false, func() bool { return t.p.W >= w.coord.clock })
		if w.coin(0.5) {
			t.compact(t.p.W)
		}
	})
	for _, i := range w.rng.Perm(len(w.members))[:1+w.rng.Intn(len(w.members))] {
		w.members[i].fullUntil = never
	}
	w.runAlone("full members keep a new process from reading", func(t *Task) {
		t.readOp(w.beginOp(&Op{read: linearizableRead, reads: w.allKeys()}))
	})
}

// runAlone replaces all processes with a new one that has no clients, and fails
// the run unless that finishes the work.
func (w *World) runAlone(failure string, work func(t *Task)) {
	for _, p := range w.procs {
		w.crash(p)
	}
	p, done := w.newIdleProcess(), false
	w.spawn(p, false, func(t *Task) {
		t.wait(false, func() bool { return p.ready })
		work(t)
		done = true
	})
	for limit := w.step + 100000; w.step < limit && w.violation == "" && !done; {
		w.doStep()
	}
	if !done {
		w.fail("liveness: %s", failure)
		w.logStuck()
	}
}
