package main

var (
	epochNamesLayout = newRule("epochLayout", "a process adopts an epoch only together with its layout")
	checksBefore     = newRule("checkBefore", "a rebuild reads the members' topology records before it claims an epoch")
	checksAfter      = newRule("checkAfter", "a rebuild reads them again after it has raised the members")
	skipsFreezes     = newRule("evenEpochs", "a rebuild never claims the epoch of a freeze")
	dropsLowClaim    = newRule("dropClaim", "a rebuild removes a claim that the first freeze has overtaken")
	fencesFirst      = newRule("firstFence", "a rebuild raises the fences to the first revision of the period")
	neverDowngrades  = newRule("noDowngrade", "a member's topology record is replaced only by a later version")
)

// sync adopts the coordinator's epoch, after a rebuild if there is no clock.
func (p *Process) sync() {
	p.checkEpoch()
	var c Coordinator
	p.call(coordinator, "read clock", func() { c = *p.coord })
	if c.epoch == 0 {
		c = p.rebuild()
	}
	if p.enabled(epochNamesLayout) {
		p.follow(c.topology)
	}
	p.epoch = c.epoch
}

// follow abandons the attempt if t is later than the process's topology, and
// moves the process to t.
func (p *Process) follow(t *Topology) {
	if t != nil && t.version > p.topology.version {
		p.topology = t
		panic(abandoned{})
	}
}

// rebuild creates a clock, and returns the coordinator's data with it or with
// the clock of another process.
func (p *Process) rebuild() (c Coordinator) {
	p.nonces++
	nonce := p.nonces
	p.call(coordinator, "name incarnation", func() {
		if p.coord.incarnation == 0 {
			p.coord.incarnation = nonce
		}
		c = *p.coord
	})
	if c.epoch != 0 {
		return c
	}
	incarnation, t := c.incarnation, p.topology
	p.awaitThaw()
	p.finishReplacement()
	require(p.topology == t)
	if p.enabled(checksBefore) {
		p.prepare()
	}
	epoch := p.claim(incarnation)
	for _, m := range p.members() {
		p.try(m, "raise epoch", func() bool {
			if m.epoch > epoch {
				return false
			}
			m.epoch = epoch
			return true
		})
	}
	if p.enabled(checksAfter) {
		p.prepare()
	}
	start := p.readStart(epoch)
	p.try(coordinator, "create clock", func() bool {
		if p.coord.incarnation == incarnation && p.coord.epoch == 0 {
			p.checkClock(epoch, start, t)
			p.coord.epoch, p.coord.clock, p.coord.topology = epoch, start, t
			if p.enabled(voidsIntent) {
				p.coord.intent = nil
			}
		}
		c = *p.coord
		return c.epoch != 0
	})
	return c
}

// awaitThaw waits for the freezer's note to go, and removes it after a while.
func (p *Process) awaitThaw() {
	for polls, note := 0, true; note; polls++ {
		p.call(coordinator, "read note", func() {
			p.coord.note = p.coord.note && polls < p.maxPolls
			note = p.coord.note
		})
	}
}

// prepare follows a later topology if a member has one. Otherwise it completes
// the process's version on all members.
func (p *Process) prepare() {
	t := p.topology
	var incomplete []*Member
	for _, m := range p.members() {
		now := p.read(m, "read topology")
		p.follow(now.topology)
		require(p.admitted(m, t) && (now.barred != t || !p.enabled(barsVersion)))
		if now.topology != t || now.fence < t.first {
			incomplete = append(incomplete, m)
		}
	}
	for _, m := range incomplete {
		p.try(m, "put topology", func() bool {
			if !p.admitted(m, t) {
				return false
			}
			if m.topology == nil || m.topology.version < t.version || !p.enabled(neverDowngrades) {
				m.topology = t
			}
			if p.enabled(fencesFirst) {
				m.fence = max(m.fence, t.first)
			}
			return true
		})
	}
}

// claim returns the epoch claimed in an incarnation, and claims one if there is
// none.
func (p *Process) claim(incarnation int) (epoch int) {
	highest := 0
	for _, m := range p.members() {
		highest = max(highest, p.read(m, "read epoch").epoch)
	}
	next := highest + 1
	if isFreeze(next) && p.enabled(skipsFreezes) {
		next++
	}
	p.try(coordinator, "claim", func() bool {
		if p.coord.incarnation == incarnation && p.coord.claim == 0 {
			p.coord.claim = next
		}
		epoch = p.coord.claim
		return p.coord.incarnation == incarnation
	})
	if epoch < highest && p.enabled(dropsLowClaim) {
		p.call(coordinator, "drop claim", func() {
			if p.coord.incarnation == incarnation && p.coord.epoch == 0 {
				p.coord.incarnation, p.coord.claim = 0, 0
			}
		})
	}
	require(epoch >= highest)
	return epoch
}

// readStart returns the highest stamp or fence. All members must be in the epoch.
func (p *Process) readStart(epoch int) (start int) {
	for _, m := range p.members() {
		now := p.read(m, "read start")
		require(now.epoch == epoch)
		start = max(start, now.fence, now.highest)
	}
	return start
}
