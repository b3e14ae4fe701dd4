package main

import "slices"

var (
	resolverCatchesUp     = newRule("xStaleView", "a resolver reads locks from its stream only after the stream has caught up with the member")
	resolverReadsDecision = newRule("xNoDecLook", "a resolver checks for a decision before it aborts")
	abortsAreFresh        = newRule("xStale", "an abort uses a new stamp")
	decisionGoesLast      = newRule("xDelEarly", "a decision is deleted only after all its parts are applied")
)

// lockView is a resolver's view of a transaction's locks on one member.
type lockView struct {
	whole bool
	slots []int
	epoch int64
	pos   int
}

func (v lockView) free() bool { return !v.whole && len(v.slots) == 0 }

// readLocks returns a transaction's locks on a member. It reads the member's
// revision, and takes the locks from the process's stream once that is there.
func (t *Task) readLocks(m *Member, id int64) (v lockView, ok bool) {
	r, ok := t.callMember(m, "read locks", func() any { return lockView{epoch: m.epoch, pos: len(m.log)} })
	if !ok {
		return v, false
	}
	v = r.(lockView)
	s := t.p.streams[m.id]
	if t.w.enabled(resolverCatchesUp) {
		t.wait(false, func() bool { return s.pos >= v.pos })
	}
	v.whole, v.slots = s.locksOf(id)
	return v, true
}

// locksOf returns a transaction's locks at the stream's position.
func (s *Stream) locksOf(id int64) (whole bool, slots []int) {
	if s.pos <= 0 {
		return false, nil
	}
	rv := &s.m.log[s.pos-1]
	for slot, l := range rv.slotOwners {
		if l == id {
			slots = append(slots, slot)
		}
	}
	return rv.memberOwner == id, slots
}

// abortLocks releases some of a transaction's locks on a member, and reports
// whether none are left.
func (t *Task) abortLocks(m *Member, id int64, v lockView) bool {
	w, p := t.w, t.p
	if v.whole {
		r, ok := t.callMember(m, "abort member lock", func() any { return w.abort(m, id, true, nil, v.epoch, 0, 0) })
		return ok && r.(LockResponse).status == done
	}
	all := true
	if len(v.slots) > 1 && w.coin(0.3) { // as if they exceeded one request
		v.slots, all = v.slots[:1], false
	}
	T, epoch := p.W, v.epoch
	if w.enabled(abortsAreFresh) {
		var ok bool
		if T, epoch, ok = t.stamp(); !ok {
			return false
		}
	}
	W := p.closedForManifest(m)
	r, ok := t.callMember(m, "abort", func() any { return w.abort(m, id, false, v.slots, epoch, T, W) })
	if ok && r.(LockResponse).status != done {
		t.syncEpoch()
	}
	return all && ok && r.(LockResponse).status == done
}

// resolve finishes a transaction whose locks have expired. It rolls the
// transaction forward if the primary has its decision, and aborts it otherwise.
func (t *Task) resolve(id int64, primary int) {
	w := t.w
	if w.step < w.lockExpiry[id] {
		return
	}
	pm := w.members[primary]
	r, ok := t.callMember(pm, "record abort", func() any { return w.recordAbort(pm, id) })
	if !ok {
		return
	}
	if d := r.(*Decision); d != nil && w.enabled(resolverReadsDecision) {
		t.rollForward(d, primary)
		return
	}
	t.abortAll(id)
}

// abortAll releases the locks of an aborted transaction on all members.
func (t *Task) abortAll(id int64) {
	for _, m := range t.w.members {
		for {
			if whole, slots := t.p.streams[m.id].locksOf(id); !whole && slots == nil {
				break // locks that the stream shows later are resolved then
			}
			v, ok := t.readLocks(m, id)
			if !ok { // an unavailable member must not delay the others
				break
			}
			if v.free() || t.abortLocks(m, id, v) {
				break
			}
		}
	}
}

var sweepsWrite = newRule("mSweep", "deleting a decision, which streams do not watch, also puts a manifest")

// sweep deletes a decision.
func (w *World) sweep(m *Member, id, W int64) any {
	if d := m.decisions[id]; d != nil {
		if slices.ContainsFunc(d.shares, func(sh Share) bool { return w.members[sh.member].holdsLocks(id, sh) }) {
			w.fail("decision %d is deleted before its parts are applied", id)
		}
		delete(m.decisions, id)
		rv := m.revision()
		if w.enabled(sweepsWrite) {
			w.putManifest(m, &rv, Manifest{W: W}, false)
		}
		m.commit(rv)
	}
	return LockResponse{}
}

// rollForward applies the secondary parts of a decision and then deletes it. It
// returns false if some part may not have been applied.
func (t *Task) rollForward(d *Decision, primary int) bool {
	w := t.w
	ok := true
	for _, i := range w.rng.Perm(len(d.shares) - 1) {
		m := w.members[d.shares[i+1].member]
		_, committed := t.callMember(m, "apply", func() any { return w.applyPartOnce(m, d, i+1) })
		ok = ok && committed
	}
	if ok || !w.enabled(decisionGoesLast) {
		if w.coin(0.5) { // delay the cleanup
			t.idle()
		}
		W := t.p.closedForManifest(w.members[primary])
		t.callMember(w.members[primary], "delete decision", func() any { return w.sweep(w.members[primary], d.id, W) })
	}
	return ok
}

// resolveBlockingLocks sometimes resolves a transaction that locks one of the
// slots. With nil slots, any lock on the member counts.
func (t *Task) resolveBlockingLocks(member int, slots []int) {
	w := t.w
	m := w.members[member]
	r, ok := t.callMember(m, "locks", func() any {
		if slots == nil || m.whole != 0 {
			return m.locks()
		}
		ls := []Lock{}
		for _, s := range slots {
			if m.lock[s] != 0 {
				ls = append(ls, Lock{m.lock[s], m.lockPrimary[s]})
			}
		}
		return ls
	})
	if !ok {
		return
	}
	if ls := r.([]Lock); len(ls) > 0 && w.coin(0.15) {
		t.resolveOne(ls)
	}
}

func (t *Task) resolveOne(ls []Lock) {
	l := ls[t.w.rng.Intn(len(ls))]
	t.resolve(l.id, l.primary)
}

// resolver is the task that resolves the locks which the process's streams
// show. The streams may lag, so those locks may be long gone.
func (t *Task) resolver() {
	w, p := t.w, t.p
	t.wait(false, p.serves)
	for {
		t.idle()
		s := p.streams[w.rng.Intn(len(w.members))]
		if s.pos <= 0 || len(s.m.log) == 0 {
			continue
		}
		if ls := s.m.log[s.pos-1].locks; len(ls) > 0 && !w.coin(0.4) {
			t.resolveOne(ls)
		}
	}
}
