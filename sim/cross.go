package main

import "slices"

var (
	idsAreUnique      = newRule("awId", "a transaction's id is unique; a stamp is not, over the epochs")
	locksAreAskedOnce = newRule("awLatePrep", "a lock request is sent once")
	settledByPrimary  = newRule("awDecRec", "a lost decide is settled by its mark, not by its record")
)

// step is what comes after a step of a transaction.
type step int

const (
	goOn      step = iota
	startOver      // with another id
	helpFirst      // start over, when who was in the way was helped
	waitFirst      // start over, when the member answers again
)

// attempt is one try at a transaction across members.
type attempt struct {
	id     int64
	epoch  int64
	prim   int
	shares []Share
	locked []bool
	clocks [][]int64 // of the slots that are locked
	st     State     // of the members that are locked
	pins   []Pin     // of the primary's keys, if it is not locked
	pinned bool      // it is not
}

// shares are what operations take of the members. A range takes all of one.
func (w *World) shares(ops ...*Op) (shs []Share) {
	var ks []int
	var as []Action
	for _, op := range ops {
		ks, as = append(ks, op.keys()...), append(as, op.actions()...)
	}
	ks = sortedSet(ks)
	for mi := range w.members {
		on := func(k int) bool { return w.memberOf(k) == mi }
		if !slices.ContainsFunc(ks, on) {
			continue
		}
		sh := Share{member: mi}
		sh.whole = slices.ContainsFunc(as, func(a Action) bool { return len(a.keys) > 1 && slices.ContainsFunc(a.keys, on) })
		if !sh.whole {
			sh.slots = w.slotsOf(slices.DeleteFunc(slices.Clone(ks), func(k int) bool { return !on(k) }))
		}
		shs = append(shs, sh)
	}
	return shs
}

// crossOp lands an operation of several members.
func (t *Task) crossOp(op *Op) {
	shs := t.w.shares(op)
	if len(shs) == 1 && t.w.coin(0.5) && !shs[0].whole {
		op.cross = false
		t.writeOp(op)
		return
	}
	ops := []*Op{op}
	if fellow := t.w.genFellow(t.p, op); fellow != nil {
		ops = append(ops, fellow)
	}
	for _, sh := range t.w.shares(ops...) {
		t.opened(sh.member)
	}
	t.lost = 0
	if len(ops) > 1 {
		ops = t.crossTogether(ops)
	}
	for _, op := range ops {
		for shs := t.w.shares(op); !t.attemptCross(op, shs); {
		}
	}
}

// crossTogether tries to land several operations, which have no key in common, by one decision. It returns those that each have to go on by
// themselves.
func (t *Task) crossTogether(ops []*Op) []*Op {
	a, ok := t.newAttempt(t.w.shares(ops...))
	if !ok {
		return ops
	}
	a.pinned = t.w.coin(0.7)
	for _, i := range t.lockOrder(a.shares) {
		if t.lockShare(a, i) != goOn {
			t.giveBack(a)
			return ops
		}
	}
	var land, left []*Op
	for _, op := range ops {
		if evs, _ := op.try(a.st, 1); len(evs) > 0 {
			land = append(land, op)
		} else {
			left = append(left, op)
		}
	}
	for len(land) > 0 {
		next, answered := t.tryDecide(a, land...)
		if answered {
			return left
		}
		if next == startOver {
			break
		}
	}
	t.giveBack(a)
	return ops
}

// attemptCross locks, evaluates and decides. True: the operation was answered.
func (t *Task) attemptCross(op *Op, shs []Share) bool {
	a, ok := t.newAttempt(shs)
	if !ok {
		return false
	}
	a.pinned = !shs[0].whole && t.lost == 0 && t.w.coin(0.5)
	for _, i := range t.lockOrder(shs) {
		if next := t.lockShare(a, i); next != goOn {
			t.giveBack(a)
			switch {
			case next == helpFirst:
				t.helpLocks(shs[i].member, shs[i].slots)
			case next == waitFirst && t.w.holds(waitsHoldNothing):
				t.awaitMember(t.w.members[shs[i].member])
			}
			return false
		}
	}
	if evs, _ := op.try(a.st, 1); len(evs) == 0 {
		t.giveBack(a)
		return t.unstamped(op)
	}
	for {
		next, answered := t.tryDecide(a, op)
		if answered {
			return true
		}
		if next == startOver {
			t.lost++
			t.giveBack(a)
			return false
		}
	}
}

func (t *Task) newAttempt(shs []Share) (*attempt, bool) {
	w := t.w
	w.ids++
	a := &attempt{
		id: w.ids, epoch: t.p.epoch, prim: shs[0].member, shares: shs,
		locked: make([]bool, len(shs)), clocks: make([][]int64, len(shs)),
	}
	w.alone[a.id] = w.step + w.rng.Intn(2000)<<min(t.lost, 4)
	if !w.holds(idsAreUnique) {
		T, _, ok := t.stamp()
		if !ok {
			return nil, false
		}
		a.id = T
	}
	return a, true
}

// lockOrder begins with the primary: of two transactions that want the same, one gets all then. Who takes whole members takes all in order, so
// that nobody waits in a circle.
func (t *Task) lockOrder(shs []Share) []int {
	order := []int{0}
	for _, i := range t.w.rng.Perm(len(shs) - 1) {
		order = append(order, i+1)
	}
	if slices.ContainsFunc(shs, func(s Share) bool { return s.whole }) {
		slices.Sort(order)
	}
	return order
}

// pinPrimary reads the primary's keys instead of locking them: its part lands only if they are as they were.
func (t *Task) pinPrimary(a *attempt) step {
	w, m := t.w, t.w.members[a.prim]
	r, ok := t.askOf(m, "read", func() any { return m.keys })
	if !ok {
		return waitFirst
	}
	keys := r.(State)
	for k := range w.keys {
		if w.memberOf(k) == m.id {
			a.st[k] = keys[k]
			if slices.Contains(a.shares[0].slots, w.slotOf(k)) {
				a.pins = append(a.pins, Pin{key: k, n: keys[k].nmod})
			}
		}
	}
	return goOn
}

var waitsHoldNothing = newRule("xWait", "who needs a member that is away waits for it without locks, and tries no more before")

// awaitMember waits until a member answers.
func (t *Task) awaitMember(m *Member) {
	for ok := false; !ok; {
		_, ok = t.askOf(m, "there?", func() any { return nil })
	}
}

// lockShare locks one share.
func (t *Task) lockShare(a *attempt, i int) step {
	if i == 0 && a.pinned {
		return t.pinPrimary(a)
	}
	w, sh := t.w, a.shares[i]
	m := w.members[sh.member]
	prepare := func() any { return w.prepare(m, a.epoch, a.id, a.prim, sh) }
	r, ok := t.askOf(m, "prepare", prepare)
	if !ok && !w.holds(locksAreAskedOnce) {
		r, ok = t.askOf(m, "prepare", prepare)
	}
	if !ok {
		return waitFirst
	}
	rep := r.(LockReply)
	if rep.st == refused && sh.whole && rep.slotsL {
		if rep, ok = t.claimMember(a, m); !ok {
			return startOver
		}
	}
	switch rep.st {
	case wrongEpoch:
		t.syncEpoch()
		return startOver
	case locksLost:
		return startOver
	case refused:
		return helpFirst
	}
	a.locked[i], a.clocks[i] = true, rep.clocks
	for k := range w.keys {
		if w.memberOf(k) == sh.member {
			a.st[k] = rep.keys[k]
		}
	}
	return goOn
}

var claimsEnd = newRule("xClaimEnd", "a member that was claimed is given back if its slots do not get free: they may wait for one that is away")

// claimMember locks a member of which slots are locked, waits until they are free, and reads it. If that takes long, it gives the member
// back: others need it.
func (t *Task) claimMember(a *attempt, m *Member) (LockReply, bool) {
	w := t.w
	r, ok := t.askOf(m, "claim", func() any { return w.claim(m, a.epoch, a.id, a.prim) })
	if !ok {
		return LockReply{}, false
	}
	rep := r.(LockReply)
	if rep.st != done {
		return rep, true
	}
	for patience := 5; ; patience-- {
		if patience == 0 && w.holds(claimsEnd) {
			t.askOf(m, "unclaim", func() any { return w.unlock(m, a.id, Share{whole: true}, nil) })
			t.idle()
			return LockReply{}, false
		}
		if !t.wait(true, func() bool { return !m.slotsLocked() || !w.holds(claimsWaitForSlots) }) {
			t.helpLocks(m.id, nil)
		}
		r, ok = t.askOf(m, "claimread", func() any { return w.readClaimed(m, a.epoch, a.id) })
		if !ok {
			return LockReply{}, false
		}
		if rep := r.(LockReply); rep.st != refused {
			return rep, true
		}
	}
}

// giveBack unlocks what an attempt has locked.
func (t *Task) giveBack(a *attempt) {
	w := t.w
	for _, i := range w.rng.Perm(len(a.shares)) {
		if m := w.members[a.shares[i].member]; a.locked[i] {
			t.askOf(m, "unlock", func() any { return w.unlock(m, a.id, a.shares[i], a.clocks[i]) })
			a.locked[i] = false
		}
	}
}

// tryDecide takes a stamp for each operation and decides. Not answered: once more with other stamps, or all over.
func (t *Task) tryDecide(a *attempt, ops ...*Op) (next step, answered bool) {
	w := t.w
	t.p.deciding++
	defer func() { t.p.deciding-- }()
	d := &Decision{id: a.id, W: t.p.W, shares: a.shares, ops: ops, pinned: a.pinned, pins: a.pins}
	var evs []Event
	var answers [][]int64
	for _, op := range ops {
		T, epoch, ok := t.stamp()
		if !ok || d.epoch != 0 && d.epoch != epoch {
			return goOn, false
		}
		t.p.crossed = max(t.p.crossed, T)
		own, ans := op.try(a.st, T)
		d.epoch, d.stamps, evs, answers = epoch, append(d.stamps, T), append(evs, own...), append(answers, ans)
	}
	epoch := d.epoch
	d.parts = w.split(evs, a.shares)
	r, ok := t.askOf(w.members[a.prim], "decide", func() any { return w.decide(w.members[a.prim], epoch, d) })
	switch {
	case ok:
		switch r.(LockReply).st {
		case refused:
			return goOn, false
		case wrongEpoch:
			t.syncEpoch()
			return goOn, false
		case locksLost:
			return startOver, false
		}
	case !w.holds(settledByPrimary):
		if !t.guessDecided(a) {
			return startOver, false
		}
	case !t.settle(a.prim, d.lowest(), epoch):
		return goOn, false // refused or dead; if the locks are lost, the next decide says so
	}
	if len(d.shares) > 1 {
		w.spawn(t.p, false, func(t *Task) {
			for !t.rollForward(d, a.prim) {
			}
		})
	}
	for i, op := range ops {
		t.answer(op, Outcome{st: done, T: d.stamps[i], ans: answers[i]})
	}
	return goOn, true
}

// split cuts events into one part for each share.
func (w *World) split(evs []Event, shs []Share) [][]Event {
	parts := make([][]Event, len(shs))
	for i, sh := range shs {
		for _, e := range evs {
			if w.memberOf(e.key) == sh.member {
				parts[i] = append(parts[i], e)
			}
		}
	}
	return parts
}

// guessDecided takes the decision's record for the outcome.
func (t *Task) guessDecided(a *attempt) bool {
	w := t.w
	for {
		if r, ok := t.askOf(w.members[a.prim], "rec", func() any { return w.members[a.prim].decisions[a.id] != nil }); ok {
			return r.(bool)
		}
	}
}
