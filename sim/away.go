package main

import "slices"

// takeAway makes a member unreachable until a step: requests to it, and what it has sent, wait.
func (w *World) takeAway(m *Member, until int) {
	m.away = until
	w.log("M%d is AWAY until %d", m.id, until)
}

// isAway tells whether a member cannot be reached. The coordinator (nil) can.
func (w *World) isAway(m *Member) bool { return m != nil && m.away > w.step }

// probe is an operation that needs some members only.
type probe struct {
	p    *Process
	keys Keys
	done bool
}

// goOnWithout takes some members away for as long as it takes, and demands that whatever needs only the others comes to an end.
func (w *World) goOnWithout() {
	if !w.coord.has || !w.holds(neverRestored) || w.holderIsGone() {
		return
	}
	var there Keys
	stay := 1 + w.rng.Intn(len(w.members)-1)
	for n, i := range w.rng.Perm(len(w.members)) {
		if m := w.members[i]; n < stay {
			m.away = 0
			there |= w.on(i, w.allKeys())
		} else {
			w.takeAway(m, never)
		}
	}
	var probes []*probe
	w.newProcess()
	for _, p := range w.procs {
		if p.up {
			probes = append(probes, w.probe(p, there), w.probe(p, keysOf(w.anyOf(there))))
		}
	}
	left := func() bool {
		if !w.coord.has || w.holderIsGone() { // a new epoch takes all members
			return false
		}
		return slices.ContainsFunc(probes, func(pr *probe) bool { return pr.p.up && !pr.done && !w.waitsForAway(pr.keys) }) ||
			w.watchersBehind(func(keys Keys) bool { return keys&^there == 0 && !w.waitsForAway(keys) })
	}
	for limit := w.step + 300000; w.step < limit && w.viol == "" && left(); {
		w.doStep()
	}
	if w.viol == "" && left() {
		w.fail("liveness: members that are away hold up others")
		w.logStuck()
	}
	for _, m := range w.members {
		m.away = 0
	}
}

// probe has a process read keys, put one of them, and read them again.
func (w *World) probe(p *Process, keys Keys) *probe {
	pr := &probe{p: p, keys: keys}
	begin := func(op *Op) *Op {
		op.id, op.start = len(w.ops), w.step
		w.ops = append(w.ops, op)
		return op
	}
	w.spawn(p, false, func(t *Task) {
		t.wait(false, func() bool { return p.closedFor(keys) > 0 })
		t.readOp(begin(&Op{read: linearizableRead, reads: keys}))
		t.writeOp(begin(&Op{then: []Action{w.genPut(w.anyOf(keys))}}))
		t.readOp(begin(&Op{read: linearizableRead, reads: keys}))
		pr.done = true
	})
	return pr
}

// anyOf picks one of some keys.
func (w *World) anyOf(keys Keys) int {
	all := slices.Collect(keys.each)
	return all[w.rng.Intn(len(all))]
}

// waitsForAway tells whether some of the keys are locked by a transaction that only a member can end which is away.
func (w *World) waitsForAway(keys Keys) bool {
	for k := range keys.each {
		m, s := w.members[w.memberOf(k)], w.slotOf(k)
		if m.whole != 0 && w.isAway(w.members[m.wholePrim]) || m.lock[s] != 0 && w.isAway(w.members[m.lockPrim[s]]) {
			return true
		}
	}
	return false
}
