package main

// With -succeed, two commands replace the coordinator, and reach the old one half of
// the time. With -lose too, a member that goes down may be rolled back. Processes
// refuse it while it is behind its witness, and the commands must do so by themselves.

var checksEpoch = newRule("checkEpoch", "a process gives up a clock that is behind a member's epoch")

// succeed is the command that replaces the coordinator, with an etcd that an earlier run
// may have chosen too. It is no process, so nothing but its own check keeps it from a
// member that has gone back.
func (p *Process) succeed() {
	p.call(coordinator, "begin", func() {})
	require(p.quiet || p.rng.IntN(8) == 0)
	p.follow(p.clocks[p.lastEpoch]) // The operator knows which members are in use.
	t := p.topology
	if p.vacant == nil || p.vacant == t.coordinator || p.chance(0.3) {
		p.vacant = &Coordinator{}
	}
	stage := t.stage
	if stage == copying {
		stage = aborting
	}
	p.unguarded, p.rollbacksSeen = true, p.rollbacks
	p.freeze(Change{successor: p.vacant, next: advance(t, stage, t.layout, t.other)})
}

// checkEpoch makes a process leave a clock that a freezer could not end. A later version
// has another coordinator, and without one the clock is rebuilt.
func (p *Process) checkEpoch() {
	if !p.successions || !p.enabled(checksEpoch) {
		return
	}
	shown := p.read(p.members()[0], "read epoch").epoch
	p.call(coordinator, "drop old clock", func() {
		if p.coord.epoch != 0 && p.coord.epoch < shown {
			*p.coord = Coordinator{}
		}
	})
}

// rollBack restores a member that is down from a snapshot of its period's beginning. It
// does nothing unless the member's witness shows that, and a replacement is possible.
func (w *World) rollBack(m *Member) {
	t, seen := w.current, max(m.fence, m.highest)
	if w.clocks[w.lastEpoch] != t || t.stage != settled || !t.layout.has(m) || len(t.layout.members()) < 2 || seen <= t.first {
		return
	}
	m.witness, m.fence, m.highest = seen, t.first, 0
	m.values, m.lock, m.decisions = [keys]int{}, nil, nil
	w.rollbacks++
}

// behind reports whether the member's witness shows that it has gone back.
func (m *Member) behind() bool { return max(m.fence, m.highest) < m.witness }

// reaches reports whether a request arrives. The connections of processes refuse a
// member for as long as it is behind. A restore ends every attempt of a command.
func (w *World) reaches(r request) bool {
	switch {
	case r.unguarded && r.rollbacksSeen != w.rollbacks:
		return false
	case r.to == coordinator:
		return true
	case r.to.witness > 0:
		return r.unguarded || !r.to.behind()
	}
	return !r.to.down
}
