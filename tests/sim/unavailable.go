package main

import "slices"

// For outages, the simulator has rules that the library does not fully implement:
//
//   - A lock freezes its keys at the member's highest stamp or fence, or at their
//     closed revision if that is higher. Locks older than the stream freeze their
//     keys at 0.
//   - The closed revision in a manifest holds for all keys of the member, locked or not.
//   - Resolvers and reloads skip a member that does not respond.
//   - A transaction that waits for an unavailable member holds no locks or claims, so
//     it blocks no healthy keys.

// makeUnavailable holds back a member's requests and responses until a step.
func (w *World) makeUnavailable(m *Member, until int) {
	m.unavailableUntil = until
	w.log("M%d is UNAVAILABLE until %d", m.id, until)
}

// isUnavailable reports whether a member is unreachable. The coordinator (nil)
// never is.
func (w *World) isUnavailable(m *Member) bool { return m != nil && m.unavailableUntil > w.step }

// probe is a sequence of operations that needs only some members.
type probe struct {
	p    *Process
	keys Keys
	done bool
}

// checkDegraded makes some members unavailable, and fails the run unless the
// operations and watchers that need only the others finish meanwhile.
func (w *World) checkDegraded() {
	if !w.coord.has || !w.enabled(coordinatorNotRestored) || w.ownerIsDead() {
		return
	}
	var available Keys
	stay := 1 + w.rng.Intn(len(w.members)-1)
	for n, i := range w.rng.Perm(len(w.members)) {
		if m := w.members[i]; n < stay {
			m.unavailableUntil = 0
			available |= w.keysOn(i, w.allKeys())
		} else {
			w.makeUnavailable(m, never)
		}
	}
	var probes []*probe
	w.newProcess()
	for _, p := range w.procs {
		if p.up {
			probes = append(probes, w.probe(p, available), w.probe(p, keysOf(w.randomKey(available))))
		}
	}
	left := func() bool {
		if !w.coord.has || w.ownerIsDead() { // a new epoch needs all members
			return false
		}
		return slices.ContainsFunc(probes, func(pr *probe) bool { return pr.p.up && !pr.done && !w.blockedByUnavailable(pr.keys) }) ||
			w.watchersBehind(func(keys Keys) bool { return keys&^available == 0 && !w.blockedByUnavailable(keys) })
	}
	for limit := w.step + 300000; w.step < limit && w.violation == "" && left(); {
		w.doStep()
	}
	if w.violation == "" && left() {
		w.fail("liveness: unavailable members block operations on the others")
		w.logStuck()
	}
	for _, m := range w.members {
		m.unavailableUntil = 0
	}
}

// probe makes a process read the keys, put one of them, and read them again.
func (w *World) probe(p *Process, keys Keys) *probe {
	pr := &probe{p: p, keys: keys}
	w.spawn(p, false, func(t *Task) {
		t.wait(false, func() bool { return p.closedFor(keys) > 0 })
		t.readOp(w.beginOp(&Op{read: linearizableRead, reads: keys}))
		t.writeOp(w.beginOp(&Op{then: []Action{w.genPut(w.randomKey(keys))}}))
		t.readOp(w.beginOp(&Op{read: linearizableRead, reads: keys}))
		pr.done = true
	})
	return pr
}

// beginOp adds an operation that starts now to the history.
func (w *World) beginOp(op *Op) *Op {
	op.id, op.start = len(w.ops), w.step
	w.ops = append(w.ops, op)
	return op
}

// randomKey picks one of the keys.
func (w *World) randomKey(keys Keys) int {
	all := slices.Collect(keys.each)
	return all[w.rng.Intn(len(all))]
}

// blockedByUnavailable reports whether any of the keys is locked by a
// transaction whose primary is unavailable.
func (w *World) blockedByUnavailable(keys Keys) bool {
	for k := range keys.each {
		m, s := w.members[w.memberOf(k)], w.slotOf(k)
		if m.whole != 0 && w.isUnavailable(w.members[m.wholePrimary]) || m.lock[s] != 0 && w.isUnavailable(w.members[m.lockPrimary[s]]) {
			return true
		}
	}
	return false
}
