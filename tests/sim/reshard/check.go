package main

import (
	"fmt"
	"slices"
)

// History is what the checks know and no process does.
type History struct {
	current     *Topology         // the last one that has committed
	clocks      map[int]*Topology // by epoch
	lastEpoch   int               // of the last clock
	succeededIn int               // the epoch of the last freeze that has replaced the coordinator
	committed   map[int]bool      // by stamp
	returned    int               // the highest revision that a caller may have seen
	expected    [keys]int         // the keys' values on a single store

	replaced []*Member // the etcds that are no members any more, wherever they run
	// dropped is set if a replacer has freed a lock whose primary is lost, and torn
	// if a decided part will never be applied. A cut resets both.
	dropped, torn bool

	violation string // the first one
	Counts
}

// Counts shows what runs have covered.
type Counts struct {
	writes, rebuilds, switches, aborts, homeMoves int

	cuts, hiddenVersions, tornTxns int

	newCoordinators, rollbacks int
}

func (c *Counts) add(o Counts) {
	c.writes += o.writes
	c.rebuilds += o.rebuilds
	c.switches += o.switches
	c.aborts += o.aborts
	c.homeMoves += o.homeMoves
	c.cuts += o.cuts
	c.hiddenVersions += o.hiddenVersions
	c.tornTxns += o.tornTxns
	c.newCoordinators += o.newCoordinators
	c.rollbacks += o.rollbacks
}

func (h *History) fail(format string, args ...any) {
	if h.violation == "" {
		h.violation = fmt.Sprintf(format, args...)
	}
}

// checkCommit is called when a write commits. Its caller may learn that at any
// time, so it counts as acknowledged. It returns false if the write is lost,
// because its member has been replaced.
func (h *History) checkCommit(m *Member, s Stamp) (kept bool) {
	kept = !slices.Contains(h.replaced, m)
	switch {
	case h.committed[s.n]:
		h.fail("stamp: %d commits twice", s.n)
	case !kept:
	case s.topology != h.clocks[s.epoch], s.topology != h.current:
		h.fail("layout: stamp %d of epoch %d commits with version %d in the period of version %d", s.n, s.epoch, s.topology.version, h.current.version)
	case s.n <= h.current.first:
		h.fail("revision: stamp %d commits in a period that begins at %d", s.n, h.current.first)
	}
	h.committed[s.n], h.returned = true, max(h.returned, s.n)
	h.writes++
	return kept
}

// checkClock is called when a clock is created.
func (h *History) checkClock(epoch, start int, t *Topology) {
	switch {
	case t.coordinator != h.current.coordinator && epoch < h.succeededIn:
		// A slow rebuild has finished on a coordinator that the replacer did not reach. That is
		// as if it had kept its clock: the members reject the stamps.
		return
	case h.clocks[epoch] != nil:
		h.fail("epoch: %d has two clocks", epoch)
	case epoch < h.lastEpoch:
		h.fail("epoch: %d has a clock after %d", epoch, h.lastEpoch)
	case t != h.current:
		h.fail("layout: epoch %d has version %d after version %d has committed", epoch, t.version, h.current.version)
	case h.torn:
		h.fail("torn: version %d gets a clock after a replacer has dropped a decided part", t.version)
	case start < h.returned:
		h.fail("revision: the clock goes back from %d to %d", h.returned, start)
	}
	h.clocks[epoch], h.lastEpoch = t, epoch
	h.rebuilds++
}

// checkTopology is called when a mover commits the version after from.
func (h *History) checkTopology(from, t *Topology) {
	switch {
	case slices.Contains(h.replaced, from.home) && t.version < h.current.version:
		return // It is on an etcd that is no member, and checkClock allows it no clock.
	case from != h.current:
		h.fail("layout: version %d commits after version %d", t.version, h.current.version)
	case t.first <= h.returned:
		h.fail("revision: a period begins at %d after %d was returned", t.first, h.returned)
	case t.stage == purging:
		h.switches++
	case t.stage == aborting:
		h.aborts++
	}
	if t.coordinator != from.coordinator {
		h.newCoordinators++
	}
	if t.home != h.current.home {
		h.homeMoves++
	}
	h.current = t
}

// checkBar is called when a replacer freezes the survivor, from which on the lost member
// cannot return. The steps before it give up nothing, so a process may take them for an
// outdated intent, such as one on a coordinator that has been replaced.
func (h *History) checkBar(c Change) {
	if c.finishing && c.intent.clocks != len(h.clocks) {
		h.fail("void: a process replaces %v, which has served since the intent", c.intent.lost)
	}
}

// checkCut is called when a replacer commits the version after from. It may skip
// one that the lost member has committed, if that has had no clock.
func (h *History) checkCut(from, t *Topology, in Intent) {
	switch {
	case t.version <= h.current.version, from != h.current && h.clocks[h.lastEpoch] == h.current:
		h.fail("layout: version %d, a cut of version %d, commits after version %d", t.version, from.version, h.current.version)
	case t.first <= h.returned:
		h.fail("revision: a cut begins at %d after %d was returned", t.first, h.returned)
	case from != h.current:
		h.hiddenVersions++
	case h.torn:
		h.tornTxns++
	}
	for key, m := range t.layout {
		if m == in.next {
			h.expected[key] = in.claim.loaded[key]
		}
	}
	h.current, h.replaced, h.dropped, h.torn = t, append(h.replaced, in.lost), false, false
	h.cuts++
}

// checkKeys is called after every request. Each key must be right on its owner,
// unless a decided part is still to be applied there. Without a move, no
// other member of the layout has it.
func (w *World) checkKeys() {
	t := w.current
	for key, m := range t.layout {
		switch {
		case m.values[key] == w.expected[key], m.lock != nil && m.lock.stamp != 0:
		case m.behind(): // No process uses it.
		case t.lostAgain(m):
		case w.torn && m == w.victim: // Its part is dropped, and checkClock allows no clock before a cut.
		case w.dropped:
			w.expected[key], w.torn = m.values[key], true
		default:
			w.fail("data: key %d is %d on its owner %v, want %d", key, m.values[key], m, w.expected[key])
		}
		if t.stage != settled {
			continue
		}
		for _, other := range t.layout {
			if other != m && other.values[key] != 0 && !t.lostAgain(other) {
				w.fail("stray: key %d is on %v after the move", key, other)
			}
		}
	}
}

// lostAgain reports whether another run has claimed the etcd that t has added, before
// that got the topology. The etcd then has any keys, and t never gets a clock.
func (t *Topology) lostAgain(m *Member) bool {
	return m == t.added && m.topology == nil && m.claim.run != t.run
}

// checkRecovery runs once faults have stopped. A process that knows only the
// first topology must get a clock, finish the move, and write every key. A lost
// member is replaced first, and returns only if that is not possible.
func (w *World) checkRecovery() {
	p := w.newProcess("last", w.original)
	if w.losses {
		p.topology = w.clocks[w.lastEpoch] // The members of the first may be gone.
	}
	for round := range 3*w.current.version + 20 {
		if w.victim != nil {
			p.attempt(p.replace)
			w.victim.down = w.victim.down && (round < 5 || w.victim.witness > 0 || slices.Contains(w.replaced, w.victim))
		}
		p.attempt(func() {
			for _, m := range p.members() {
				p.resolve(m)
			}
			p.move()
		})
		if p.topology != w.current || p.topology.stage != settled {
			continue
		}
		before := w.writes
		p.attempt(func() {
			for key := range keys {
				p.put(key)
			}
		})
		if w.writes == before+keys {
			return
		}
	}
	w.fail("liveness: no writes in version %d (%s), with the clock in epoch %d", w.current.version, w.current.stage, w.coord.epoch)
}
