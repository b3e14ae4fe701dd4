package main

import "slices"

var (
	comparesSequence = newRule("sequence", "each copy and purge compares and advances the member's move record")
	settlesFirst     = newRule("settle", "after a lost response, a mover advances the move record before it reads again")
	sealsTargets     = newRule("seal", "a switch compares every target's move record in the freeze")
	guardsEpoch      = newRule("copyEpoch", "each copy and purge demands that no freeze has begun since the mover's epoch")
	guardsLock       = newRule("copyLock", "a copy demands that the target is unlocked")
	copiesLast       = newRule("lastCopy", "a switch copies the last changes in the freeze")
	raisesJoining    = newRule("raiseJoining", "a switch raises the joining members to the epoch of its freeze")
	guardsDismissal  = newRule("dismiss", "a member whose joining was aborted is emptied only while it has that move's topology")
)

// move takes a move to its next version, or begins one.
func (p *Process) move() {
	p.sync()
	switch t := p.topology; {
	case t.stage == settled && !p.quiet:
		p.change(copying, t.layout, p.nextLayout(t.layout), nil)
	case t.stage == copying && p.chance(p.abortOdds):
		p.change(aborting, t.layout, t.other, nil)
	case t.stage == copying:
		p.copyAndSwitch()
	case t.stage != settled:
		p.purge()
		p.change(settled, t.layout, Layout{}, nil)
	}
}

// nextLayout returns a random other layout. It may add a member, which may be
// one whose joining was aborted, and may leave out any, the home member too.
func (p *Process) nextLayout(from Layout) Layout {
	candidates, next := append(from.members(), p.spare), from
	for next == from {
		for key := range next {
			next[key] = pick(p.World, candidates...)
		}
	}
	return next
}

// Mover is what a process remembers while it copies or purges in one version.
type Mover struct {
	*Process
	record MoveRecord // the last one that it has sent
	// stored has each member's record, unless a request may be on its way there.
	stored map[*Member]MoveRecord
	// copied has Member.changes of each key's source as of its last copy, plus 1.
	copied [keys]int
}

// takeOver advances the members' move records, so that no request of an earlier
// mover commits any more.
func (p *Process) takeOver(members []*Member) *Mover {
	p.nonces++
	mv := &Mover{Process: p, record: MoveRecord{mover: p.nonces}, stored: map[*Member]MoveRecord{}}
	for _, m := range members {
		mv.advance(m, p.read(m, "read move"))
	}
	return mv
}

// settle ensures that no request of this mover is on its way to a member. It
// abandons the attempt if another mover has taken over.
func (mv *Mover) settle(m *Member) {
	if _, known := mv.stored[m]; !known {
		now := mv.read(m, "read move")
		require(now.move.mover == mv.record.mover)
		mv.advance(m, now)
	}
}

// advance replaces a member's move record, if the member is as it was read and
// has no later topology.
func (mv *Mover) advance(m *Member, was Member) {
	require(was.topology != nil && was.topology.version <= mv.topology.version)
	mv.send(m, "advance", func() bool { return m.move == was.move && m.topology == was.topology })
}

// send runs a guarded request together with the next move record.
func (mv *Mover) send(m *Member, kind string, exec func() bool) {
	mv.record.sequence++
	next := mv.record
	delete(mv.stored, m)
	mv.try(m, kind, func() bool {
		if !exec() {
			return false
		}
		m.move = next
		return true
	})
	mv.stored[m] = next
}

// write runs a guarded request unless a freeze has begun after the epoch. The
// rule makes it compare and advance the move record.
func (mv *Mover) write(m *Member, kind string, epoch int, sequenced *Rule, exec func() bool) {
	guarded := func() bool { return (m.epoch <= epoch || !mv.enabled(guardsEpoch)) && exec() }
	if !mv.enabled(sequenced) {
		mv.try(m, kind, guarded)
		return
	}
	mv.settle(m)
	stored := mv.stored[m]
	mv.send(m, kind, func() bool { return m.move == stored && guarded() })
}

// copyAndSwitch makes a few attempts at the switch. Each goes on from the copies
// that the earlier ones have made.
func (p *Process) copyAndSwitch() {
	t := p.topology
	for _, m := range t.joining() {
		p.dismiss(m)
		p.try(m, "join", func() bool {
			if m.topology == nil {
				m.topology = t
			}
			return m.topology == t
		})
	}
	mv := p.takeOver(t.strayHolders())
	for i := 0; i < 3 && p.topology == t; i++ {
		p.attempt(func() {
			mv.copyChanges(p.epoch)
			p.change(purging, t.other, t.layout, mv.completeTargets)
		})
		p.attempt(p.sync)
	}
}

// copyChanges makes each moving key equal on its target, unless the watch on
// its source has had no event since the last time.
func (mv *Mover) copyChanges(epoch int) {
	for key, source := range mv.topology.layout {
		target := mv.topology.other[key]
		if target == source {
			continue
		}
		if mv.enabled(settlesFirst) {
			mv.settle(target)
		}
		// Both sides are read at once, so either may be first.
		var copied Member
		early := mv.chance(0.5)
		if early {
			copied = mv.read(target, "read target")
		}
		now := mv.read(source, "read source")
		if mv.copied[key] == now.changes[key]+1 {
			continue
		}
		if !early {
			copied = mv.read(target, "read target")
		}
		if value := now.values[key]; copied.values[key] != value {
			mv.write(target, "copy", epoch, comparesSequence, func() bool {
				if target.lock != nil && mv.enabled(guardsLock) {
					return false
				}
				target.set(key, value)
				return true
			})
		}
		mv.copied[key] = now.changes[key] + 1
	}
}

// completeTargets is the part of a switch that runs in the freeze.
func (mv *Mover) completeTargets(epoch int) {
	if mv.enabled(copiesLast) {
		mv.copyChanges(epoch)
	}
	for _, m := range mv.topology.strayHolders() {
		mv.write(m, "seal", epoch, sealsTargets, func() bool {
			if mv.enabled(raisesJoining) {
				m.epoch = max(m.epoch, epoch)
			}
			return true
		})
	}
}

// purge deletes the strays. Retired members keep theirs.
func (p *Process) purge() {
	t := p.topology
	for _, m := range t.joining() {
		p.dismiss(m)
	}
	mv := p.takeOver(slices.DeleteFunc(t.strayHolders(), func(m *Member) bool { return !t.layout.has(m) }))
	for key, m := range t.other {
		if m != t.layout[key] && t.layout.has(m) && p.read(m, "read stray").values[key] != 0 {
			mv.write(m, "purge", p.epoch, comparesSequence, func() bool {
				m.set(key, 0)
				return true
			})
		}
	}
}

// dismiss empties a member that was joining in an earlier version.
func (p *Process) dismiss(m *Member) {
	if t := p.read(m, "read joining").topology; t != nil && t.version < p.topology.version {
		p.call(m, "dismiss", func() {
			if m.topology == t || !p.enabled(guardsDismissal) {
				*m = Member{id: m.id}
			}
		})
	}
}
