package main

import "slices"

// A process that is alone for a while may lock all members as a whole, for all its transactions to come: it occupies them. Then a
// transaction of several members needs no locks of its own. Its decision and its parts are requests like others, in the order in which the
// process itself sends them; each part lands once, for it raises its slots' clocks and demands them below its stamp.

var (
	occupiedIsOthers   = newRule("oOthers", "nobody else writes to a member that is occupied")
	freeBeforeOccupied = newRule("oFree", "a member is occupied only while none of its slots is locked")
	decidedByOccupant  = newRule("oDecide", "a decision without locks demands that its primary is still occupied")
	partsLandOnce      = newRule("oOnce", "a part without locks demands its slots' clocks below its stamp")
	partsGoFirst       = newRule("oBusy", "a process sends nothing on a slot that waits for a part")
	statesAreOfNow     = newRule("oExact", "a transaction without locks is evaluated on what was read after the occupation, and behind all that the process has landed")
	closedBeforeRead   = newRule("oClose", "who ends an occupation closes it on all members before it reads the decisions")
	partsBeforeFree    = newRule("oParts", "who ends an occupation lands what was decided before it gives the members free")
	doubtsStayLocked   = newRule("oDoubt", "who gives a member back leaves the slots locked of transactions whose decision is in doubt")
	lateLocksReturn    = newRule("oLate", "a process gives back what it finds occupied by a request of its own that came late")
	doubtsStandLonger  = newRule("oStand", "slots that stay locked when an occupation ends stand where the member stood in it")
	doubtsGoFirst      = newRule("oUnsure", "a transaction without locks waits until it is known what became of all that the process has sent on its slots")
	leftWhenDone       = newRule("oLeave", "a member is not given back while a part is to land there")
	closedBackwards    = newRule("oOrder", "who ends an occupation closes the members in the opposite order in which they are occupied, so that what is decided on one that is open has all its members")
)

// noPrimary is the primary of a lock that is no transaction's.
const noPrimary = -1

// Occupation is what a process knows of the members that it occupies.
type Occupation struct {
	id      int64
	at      []int  // the member's revisions that it began with; 0: not known to, or given back
	given   []bool // back
	begins  bool   // it takes the members
	leaving bool   // no transaction begins in it
	under   []*Passage
}

// Passage is a transaction without locks that is under way.
type Passage struct {
	d    *Decision // as it was sent; nil: it was not
	done bool      // it is decided
	left []Share   // where it still has something to land
	knew []Sole    // by member, when the decision was sent
	free int       // members where others may have its slots, as bits
}

func (x *Passage) on(member int) (Share, bool) {
	i := slices.IndexFunc(x.left, func(s Share) bool { return s.member == member })
	if i < 0 {
		return Share{}, false
	}
	return x.left[i], true
}

// of is the occupation of one member; 0: there is none.
func (o *Occupation) of(member int) int64 {
	if o.id == 0 || o.at[member] == 0 {
		return 0
	}
	return o.id
}

// occupier occupies the members now and then, and gives them back.
func (t *Task) occupier() {
	w, p := t.w, t.p
	t.wait(false, func() bool { return p.ready })
	for {
		t.wait(false, func() bool { return w.coin(w.occupies) })
		t.occupy()
		t.wait(false, func() bool { return p.occ.leaving || w.fair || w.coin(0.01) })
		t.vacate()
	}
}

func (t *Task) occupy() {
	w, p := t.w, t.p
	w.ids++
	id, epoch := w.ids, p.epoch
	w.alone[id] = w.step + w.rng.Intn(20000)>>w.rng.Intn(12)
	p.occ = Occupation{id: id, at: make([]int, len(w.members)), given: make([]bool, len(w.members)), begins: true}
	p.occupied[id] = true
	defer func() { p.occ.begins = false }()
	for i, m := range w.members {
		t.wait(false, func() bool { return m.whole == 0 && !m.slotsLocked() || w.fair })
		r, ok := t.askOf(m, "occupy", func() any { return w.occupy(m, epoch, id) })
		if !ok || r.(LockReply).st != done {
			p.occ.leaving = true // it may have some
			return
		}
		p.occ.at[i] = r.(LockReply).pos
	}
	w.occupied++
}

func (w *World) occupy(m *Member, epoch, id int64) any {
	switch {
	case m.epoch != epoch:
		return LockReply{st: wrongEpoch}
	case m.whole != 0, m.slotsLocked() && w.holds(freeBeforeOccupied):
		return LockReply{st: refused}
	}
	m.whole, m.wholePrim, m.closing = id, noPrimary, false
	m.noted = m.nextRevision()
	m.commit(m.recorded())
	return LockReply{pos: len(m.log)}
}

// vacate gives the members back, each as soon as nothing is to land there any more.
func (t *Task) vacate() {
	w, p := t.w, t.p
	o := &p.occ
	id := o.id // a request that comes late is about this occupation
	o.leaving = true
	for slices.Contains(o.given, false) {
		for i, m := range w.members {
			if o.given[i] {
				continue
			}
			if !w.coin(0.5) { // else it has no patience with what is under way
				t.wait(true, func() bool { return !o.needs(i) })
			}
			if !o.mayLeave(i) && w.holds(leftWhenDone) {
				continue
			}
			var doubts []*Passage
			for _, x := range o.under {
				if _, left := x.on(i); left && x.d != nil && !x.done && x.d.shares[0].member != i {
					doubts = append(doubts, x)
				}
			}
			if _, ok := t.askOf(m, "vacate", func() any { return w.vacate(m, id, doubts) }); ok {
				o.given[i], o.at[i] = true, 0
				for _, x := range doubts { // its slots are locked there, or it has landed
					p.unlatch(x, i)
				}
			}
		}
	}
	p.occ = Occupation{}
}

// returnLate gives back what a request to occupy has taken that landed when its member had been given back already.
func (t *Task) returnLate() {
	w, p := t.w, t.p
	late := func(s *Stream) bool {
		if s.pos <= 0 {
			return false
		}
		by := s.m.log[s.pos-1].wholeBy
		return p.occupied[by] && (by != p.occ.id || p.occ.given[s.m.id]) && w.holds(lateLocksReturn)
	}
	for {
		t.wait(false, func() bool { return slices.ContainsFunc(p.streams, late) })
		for _, s := range p.streams {
			if late(s) {
				id := s.m.log[s.pos-1].wholeBy
				t.askOf(s.m, "return", func() any { return w.vacate(s.m, id, nil) })
			}
		}
		t.idle()
	}
}

// needs tells whether a transaction still has something to land on a member.
func (o *Occupation) needs(member int) bool {
	return slices.ContainsFunc(o.under, func(x *Passage) bool {
		_, left := x.on(member)
		return left
	})
}

// mayLeave tells whether nothing is certain to land on a member, or may still be sent there: what is left is in doubt.
func (o *Occupation) mayLeave(member int) bool {
	return !slices.ContainsFunc(o.under, func(x *Passage) bool {
		_, left := x.on(member)
		return left && (x.d == nil || x.done)
	})
}

// vacate gives a member back. What is in doubt keeps its slots, each transaction for itself.
func (w *World) vacate(m *Member, id int64, doubts []*Passage) any {
	if m.whole != id {
		return nil // somebody has ended it
	}
	m.whole, m.closing = 0, false
	for _, x := range doubts {
		if x.d == nil { // by now it is known to be refused
			continue
		}
		if sh, _ := x.on(m.id); w.holds(doubtsStayLocked) && w.lacks(m, x.d, sh) {
			for _, s := range sh.slots {
				m.lock[s], m.lockPrim[s], m.slots[s] = x.d.id, x.d.shares[0].member, inf
			}
		}
	}
	m.noted = m.nextRevision()
	m.commit(m.recorded())
	return nil
}

// leave gives members back, because something is to happen there that needs locks.
func (t *Task) leave(shs []Share) {
	o := &t.p.occ
	if o.id != 0 {
		o.leaving = true
	}
	t.wait(false, func() bool { return !slices.ContainsFunc(shs, func(s Share) bool { return o.of(s.member) != 0 }) })
}

// lacks tells whether a part has not landed yet on a member where nobody else can write.
func (w *World) lacks(m *Member, d *Decision, sh Share) bool {
	return !w.holds(partsLandOnce) || !slices.ContainsFunc(sh.slots, func(s int) bool { return m.lock[s] != 0 || m.slots[s] >= d.lowest() })
}

// pass lands an operation of several members that are occupied. False: it has to go the usual way.
func (t *Task) pass(op *Op, shs []Share) bool {
	w, p := t.w, t.p
	o := &p.occ
	t.wait(false, func() bool { return !o.begins })
	id := o.id
	usable := func() bool {
		return o.id == id && !o.leaving && !slices.ContainsFunc(shs, func(s Share) bool { return s.whole || o.of(s.member) == 0 })
	}
	if id == 0 || !usable() {
		t.leave(shs)
		return false
	}
	busy := func(s Share) bool {
		return slices.ContainsFunc(s.slots, func(slot int) bool {
			return p.busy[slot] && w.holds(partsGoFirst) || p.unsure[slot] > 0 && w.holds(doubtsGoFirst)
		})
	}
	t.wait(false, func() bool { return !usable() || !slices.ContainsFunc(shs, busy) })
	if !usable() {
		return false
	}
	x := &Passage{left: slices.Clone(shs)}
	for _, s := range shs {
		for _, slot := range s.slots {
			p.busy[slot] = true
		}
	}
	o.under = append(o.under, x)
	landed, idle := t.decideFree(op, shs, x)
	if landed {
		return true
	}
	for len(x.left) > 0 {
		t.passed(o, x, x.left[0].member)
	}
	return idle && t.unstamped(op) // which may have to wait for members that others do not need
}

// passed notes that nothing of a transaction is to land on a member any more.
func (t *Task) passed(o *Occupation, x *Passage, member int) {
	t.p.unlatch(x, member)
	x.left = slices.DeleteFunc(x.left, func(s Share) bool { return s.member == member })
	if len(x.left) == 0 {
		o.under = slices.DeleteFunc(o.under, func(y *Passage) bool { return y == x })
	}
}

// unlatch lets the process send other things on the slots that a transaction has of a member.
func (p *Process) unlatch(x *Passage, member int) {
	if x.free>>member&1 == 1 {
		return
	}
	x.free |= 1 << member
	sh, _ := x.on(member)
	for _, s := range sh.slots {
		delete(p.busy, s)
	}
}

// decideFree evaluates and decides. If it landed, the other parts follow. Idle: there is nothing to land.
func (t *Task) decideFree(op *Op, shs []Share, x *Passage) (landed, idle bool) {
	w, p := t.w, t.p
	o := &p.occ
	prim := w.members[shs[0].member]
	for {
		st, ok := t.presentStates(op, shs)
		if !ok || o.leaving {
			o.leaving = true // a member is away
			return false, false
		}
		if evs, _ := op.try(st, 1); len(evs) == 0 {
			return false, true
		}
		T, epoch, ok := t.stamp()
		if !ok {
			if o.leaving {
				return false, false
			}
			continue
		}
		w.ids++
		p.crossed = max(p.crossed, T)
		d := &Decision{id: w.ids, epoch: epoch, W: p.W, shares: shs, ops: []*Op{op}, stamps: []int64{T}, pinned: true, occ: o.id}
		for k := range w.on(prim.id, keysOf(op.keys()...)).each {
			if w.relies == 0 { // nobody can have changed it
				d.pins = append(d.pins, Pin{key: k, n: st[k].nmod})
			}
		}
		evs, ans := op.try(st, T)
		d.parts = w.split(evs, shs)
		x.d, x.knew = d, slices.Clone(p.soles)
		r, got := t.askOf(prim, "decide free", func() any { return w.decide(prim, epoch, d) })
		switch {
		case !got:
			if !t.settle(prim.id, T, epoch) {
				return false, false
			}
		case r.(LockReply).st == wrongEpoch:
			x.d = nil
			t.syncEpoch()
			continue
		case r.(LockReply).st == locksLost:
			o.leaving = true
			return false, false
		case r.(LockReply).st == refused:
			x.d = nil
			continue
		}
		x.done = true
		t.landedOn(prim.id)
		t.passed(o, x, prim.id)
		w.free++
		w.spawn(p, false, func(t *Task) { t.landParts(o, x) })
		t.answer(op, Outcome{st: done, T: T, ans: ans})
		return true, false
	}
}

// landedOn notes that something of this process has landed, which its stream may not have shown yet.
func (t *Task) landedOn(member int) {
	t.p.last[member] = max(t.p.last[member], len(t.w.members[member].log))
}

// presentStates are the keys of an operation as they are now: nobody else can change them. What this process knows is enough where its stream has
// shown the occupation, and all that the process itself has landed.
func (t *Task) presentStates(op *Op, shs []Share) (st State, ok bool) {
	w, p := t.w, t.p
	if p.occ.id == 0 {
		return st, false // it has ended
	}
	for _, sh := range shs {
		s, m := p.streams[sh.member], w.members[sh.member]
		present := s.pos >= p.occ.at[m.id] && s.pos >= p.last[m.id] || !w.holds(statesAreOfNow)
		for k := range w.on(m.id, keysOf(op.keys()...)).each {
			c := &p.cache[k]
			st[k], present = c.kv, present && c.some && c.life && c.val // the answer tells values
		}
		if present && w.coin(0.7) {
			continue
		}
		r, ok := t.askOf(m, "read", func() any { return m.keys })
		if !ok {
			return st, false
		}
		for k := range w.on(m.id, w.allKeys()).each {
			st[k] = r.(State)[k]
		}
	}
	return st, true
}

// landParts lands the other parts, and removes the decision.
func (t *Task) landParts(o *Occupation, x *Passage) {
	w, d := t.w, x.d
	for len(x.left) > 0 {
		sh := x.left[w.rng.Intn(len(x.left))]
		i := slices.IndexFunc(d.shares, func(s Share) bool { return s.member == sh.member })
		m := w.members[sh.member]
		if t.bring(m, x, i) {
			t.landedOn(m.id)
			t.passed(o, x, m.id)
		}
	}
	prim := w.members[d.shares[0].member]
	W := t.p.carries(prim)
	t.askOf(prim, "deldec", func() any { return w.sweep(prim, d.id, W) })
}

// evict ends an occupation whose process has gone, or seems to have.
func (t *Task) evict(id int64) {
	w := t.w
	closing := slices.Clone(w.members)
	if w.holds(closedBackwards) {
		slices.Reverse(closing)
	}
	for _, m := range closing {
		if _, ok := t.askOf(m, "close", func() any {
			if m.whole == id && w.holds(closedBeforeRead) {
				m.closing = true
				m.commit(m.recorded())
			}
			return nil
		}); !ok {
			return
		}
	}
	for _, m := range w.members {
		r, ok := t.askOf(m, "decs", func() any { return m.decidedBelow(int64(never)) })
		if !ok {
			return
		}
		for _, d := range r.([]*Decision) {
			if w.holds(partsBeforeFree) && !t.rollForward(d, m.id) {
				return
			}
		}
	}
	for _, m := range w.members {
		t.askOf(m, "evict", func() any {
			if m.whole == id {
				m.whole, m.closing = 0, false
				m.commit(m.recorded())
			}
			return nil
		})
	}
	w.evicted++
}

// admits tells whether a member that is locked as a whole lets an operation in: it is that of who occupies it.
func (w *World) admits(m *Member, o *Guarded) bool {
	return o.occ == m.whole && !m.closing && !o.excl || m.wholePrim == noPrimary && !w.holds(occupiedIsOthers)
}

// occupantLives tells whether a process is there that gives the members back.
func (w *World) occupantLives(id int64) bool {
	return slices.ContainsFunc(w.procs, func(p *Process) bool { return p.up && p.occ.id == id })
}
