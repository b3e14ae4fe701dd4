package main

import "slices"

// Txn is a cross-member transaction that deletes the range of all keys.
type Txn struct {
	members []*Member // the first is the primary
	stamp   int       // the decision, which the primary stores; 0 if there is none
}

// serve runs one random request of a caller, or the resolver.
func (p *Process) serve() {
	if p.rng.IntN(8) == 0 {
		p.resolve(p.members()[0])
		return
	}
	p.sync()
	switch n := p.rng.IntN(8); {
	case n == 0:
		p.closeRevision()
	case n <= 3:
		p.deleteRange()
	default:
		p.put(p.rng.IntN(keys))
	}
}

// Stamp is an allocated revision, with what its writer knew.
type Stamp struct {
	n, epoch int
	topology *Topology
}

// allocate adds k to the clock of the process's epoch.
func (p *Process) allocate(k int) Stamp {
	s := Stamp{epoch: p.epoch, topology: p.topology}
	p.try(coordinator, "allocate", func() bool {
		if p.coord.epoch != s.epoch {
			return false
		}
		p.coord.clock += k
		s.n = p.coord.clock
		return true
	})
	return s
}

// admits is the epoch guard of every write.
func (m *Member) admits(epoch int) bool { return m.epoch <= epoch }

func (p *Process) put(key int) {
	s, m := p.allocate(1), p.topology.layout[key]
	p.call(m, "put", func() {
		if m.admits(s.epoch) && m.lock == nil && s.n > max(m.fence, m.highest) {
			if p.checkCommit(m, s) {
				p.expected[key] = s.n
			}
			m.highest = s.n
			m.set(key, s.n)
		}
	})
}

// closeRevision fences all members at the clock's value, as a read does after a
// gap, and returns that revision to a caller.
func (p *Process) closeRevision() {
	s := p.allocate(0)
	for _, m := range p.members() {
		p.try(m, "fence", func() bool {
			if !m.admits(s.epoch) {
				return false
			}
			m.fence = max(m.fence, s.n)
			return true
		})
	}
	p.returned = max(p.returned, s.n)
}

// deleteRange deletes all keys by two-phase commit. It hits strays too.
func (p *Process) deleteRange() {
	t, epoch := &Txn{members: p.members()}, p.epoch
	for _, m := range t.members {
		var locked bool
		p.call(m, "lock", func() {
			if locked = m.admits(epoch) && m.lock == nil; locked {
				m.lock = t
			}
		})
		if !locked {
			p.finish(t)
			return
		}
	}
	s, primary := p.allocate(1), t.members[0]
	p.call(primary, "decide", func() {
		if primary.admits(epoch) && primary.lock == t && s.n > primary.fence {
			if p.checkCommit(primary, s) {
				p.expected = [keys]int{}
			}
			t.stamp = s.n
			primary.decisions = append(slices.Clip(primary.decisions), t)
			primary.release(t)
		}
	})
	p.finish(t)
}

// resolve finishes the transaction that has locked a member, if the process
// can still reach its primary.
func (p *Process) resolve(m *Member) {
	if t := p.read(m, "read lock").lock; t != nil && p.topology.layout.has(t.members[0]) {
		p.finish(t)
	}
}

// finish aborts a transaction unless it is decided, and releases all its locks.
// The primary goes first, because the decision is guarded by its lock.
func (p *Process) finish(t *Txn) {
	primary := t.members[0]
	p.call(primary, "abort", func() { primary.release(t) })
	for _, m := range t.members[1:] {
		p.call(m, "apply", func() { m.release(t) })
	}
	if t.stamp != 0 {
		p.call(primary, "remove decision", func() {
			primary.decisions = slices.DeleteFunc(slices.Clone(primary.decisions), func(d *Txn) bool { return d == t })
		})
	}
}

// release removes a transaction's lock, and applies its part if it is decided.
// The lock is the only guard, so a part applies in any epoch.
func (m *Member) release(t *Txn) {
	if m.lock != t {
		return
	}
	m.lock = nil
	if t.stamp != 0 {
		m.highest = max(m.highest, t.stamp)
		for key := range keys {
			m.set(key, 0)
		}
	}
}
