package main

import "slices"

// While all members are full, none can mark the stamp of a refused write. Readers
// stay at the highest stamp or fence that a member has recorded, and learn from the
// coordinator which stamps below that were abandoned.

var (
	fullMembersAreRead    = newRule("fMembers", "while all members are full, a process reads the clock from them, because no higher stamp can close")
	refusedMarksAreKept   = newRule("fKeep", "a writer records abandoned stamps on the coordinator if a full member refuses their marks")
	abandonedNeedsCover   = newRule("fCover", "an abandoned stamp closes only once a member has recorded one as high, or a new clock would reuse it")
	coverIsOfTheSameEpoch = newRule("fEpoch", "that member must still be in the epoch of the abandoned stamp")
)

// refusal is the response of a full member to a batch or a mark.
type refusal struct{}

// refusesWrites reports whether a member refuses batches and marks, and not only
// fences.
func (w *World) refusesWrites(m *Member) bool { return m.strictlyFull && w.isFull(m) }

// readsMembers reports whether processes read the clock from the members. It is
// safe at any time, so they need not agree on that.
func (w *World) readsMembers() bool {
	hasSpace := func(m *Member) bool { return !w.isFull(m) }
	return !slices.ContainsFunc(w.members, hasSpace) && w.enabled(fullMembersAreRead)
}

// fillAll makes all members refuse writes, each until some step of its own.
func (w *World) fillAll() {
	for _, m := range w.members {
		w.fill(m, w.step+w.rng.Intn(4000))
		m.strictlyFull = true
	}
}

// recordAbandoned stores stamps that will never commit on the coordinator, unless
// their epoch has ended.
func (t *Task) recordAbandoned(es []Entry, epoch int64) {
	w := t.w
	if !w.enabled(refusedMarksAreKept) {
		return
	}
	t.callCoordinator("record abandoned", func() any {
		if c := &w.coord; c.has && c.epoch == epoch {
			for _, e := range es {
				c.abandoned = append(slices.Clip(c.abandoned), e.T)
			}
		}
		return nil
	})
}

// learnAbandoned takes the coordinator's abandoned stamps for marks, as far as the
// streams show that no later clock can allocate them again. It returns them.
func (t *Task) learnAbandoned() (stamps []int64) {
	w, p := t.w, t.p
	r, ok := t.callCoordinator("read abandoned", func() any { return w.coord })
	if !ok {
		return nil
	}
	c := r.(Coord)
	covered := p.recordedIn(c.epoch)
	for _, T := range c.abandoned {
		if T > covered && w.enabled(abandonedNeedsCover) {
			continue
		}
		stamps = append(stamps, T)
		if p.marks[T] == nil {
			p.marks[T] = &StampMark{epoch: c.epoch, member: -1}
			w.learnedAbandoned++
		}
	}
	p.advance()
	// A new clock may reuse an uncovered stamp, so this is the worst time to lose the coordinator.
	uncovered := len(c.abandoned) > 0 && slices.Max(c.abandoned) > covered
	if uncovered && w.Settings.loss > 0 && !w.faultFree && w.losses < w.maxLoss && w.coin(0.5) {
		w.losses++
		w.loseCoordinator()
	}
	return stamps
}

// recordedIn returns the highest stamp or fence of the members whose streams are
// in an epoch.
func (p *Process) recordedIn(epoch int64) (highest int64) {
	for _, s := range p.streams {
		if s.pos <= 0 || (s.m.log[s.pos-1].epoch != epoch && p.w.enabled(coverIsOfTheSameEpoch)) {
			continue
		}
		for _, rv := range s.m.log[:s.pos] {
			highest = max(highest, rv.F)
			for _, mf := range rv.manifests {
				for _, e := range mf.entries {
					highest = max(highest, e.T)
				}
			}
		}
	}
	return highest
}

// checkAllFull fills all members for good, with a refused stamp below the last
// write and a lost one above it. It fails the run unless the writer and a new
// process can read all keys.
func (w *World) checkAllFull() {
	readAll := func(t *Task) { t.readOp(w.beginOp(&Op{read: linearizableRead, reads: w.allKeys()})) }
	w.runAlone("a process cannot read after all members have filled up", func(t *Task) {
		refused, epoch, _ := t.stamp()
		t.writeOp(w.beginOp(&Op{then: []Action{w.genPut(0)}}))
		for _, m := range w.members {
			m.fullUntil = never
			m.strictlyFull = true
		}
		t.markLater([]Entry{{T: refused}}, epoch)
		t.stamp()
		readAll(t)
	})
	w.runAlone("a new process cannot read while all members are full", readAll)
}
