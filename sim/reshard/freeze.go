package main

var (
	hasOneFreezer  = newRule("oneFreezer", "only the process that deletes an epoch's clock uses its freeze")
	freezesFrom    = newRule("freezeFrom", "a freezer raises a member only from the epoch that it has ended")
	appliesDecided = newRule("drain", "a freezer applies all decisions")
	freesLocks     = newRule("unlock", "a freezer frees the locks of undecided transactions")
	guardsUnlock   = newRule("unlockEpoch", "a freezer frees locks only in the epoch of its freeze")
	guardsCommit   = newRule("commitEpoch", "a topology commits only while the home member is in the epoch of the freeze")
)

// change commits the next version of the topology in a freeze. It calls frozen,
// if that is not nil, with the freeze's epoch once no key can change.
func (p *Process) change(stage Stage, layout, other Layout, frozen func(epoch int)) {
	p.sync()
	from, ended, epoch := p.topology, p.epoch, freezeEpoch(p.epoch)
	p.try(coordinator, "end clock", func() bool {
		if p.coord.epoch != ended {
			return !p.enabled(hasOneFreezer)
		}
		p.coord = Coordinator{note: true}
		return true
	})
	for _, m := range p.members() {
		p.try(m, "freeze", func() bool {
			if m.epoch == ended || m.epoch < epoch && !p.enabled(freezesFrom) {
				m.epoch = epoch
			}
			return m.epoch == epoch
		})
	}
	start := p.readStart(epoch)
	p.drain(epoch)
	if frozen != nil {
		frozen(epoch)
	}

	next := &Topology{version: from.version + 1, stage: stage, layout: layout, other: other, home: from.home, first: start + 1}
	if !layout.has(next.home) {
		next.home = layout[0]
	}
	p.call(from.home, "commit", func() {
		if from.home.epoch == epoch || !p.enabled(guardsCommit) {
			p.checkTopology(from, next)
			from.home.topology = next
			if layout.has(p.spare) {
				p.spare = p.newMember()
			}
		}
	})
	p.call(coordinator, "thaw", func() { p.coord.note = false })
}

// drain finishes all transactions while the members are frozen.
func (p *Process) drain(epoch int) {
	// No lock is taken any more, so they may be read before the decisions.
	var locked []*Member
	for _, m := range p.members() {
		if p.read(m, "read lock").lock != nil {
			locked = append(locked, m)
		}
	}
	if p.enabled(appliesDecided) {
		for _, m := range p.members() {
			for _, t := range p.read(m, "read decisions").decisions {
				p.finish(t)
			}
		}
	}
	if p.enabled(freesLocks) {
		for _, m := range locked {
			p.try(m, "unlock", func() bool {
				if m.epoch != epoch && p.enabled(guardsUnlock) {
					return false
				}
				m.lock = nil
				return true
			})
		}
	}
}
