package main

// Member is an etcd that stores some of the keys, the reserved records, and its
// history. F is its fence.
type Member struct {
	w                *World
	id               int
	epoch, F         int64
	clock            Clock
	closed           int64          // the clock record's closed revision, as far as it holds for all members
	named            int64          // the highest stamp in any manifest
	slots            [maxKeys]int64 // the slots' clocks
	lock             [maxKeys]int64 // by slot: the locking transaction, or 0
	lockPrimary      [maxKeys]int   // by slot: that transaction's primary
	whole            int64          // the transaction that locks the whole member, or 0
	wholePrimary     int
	keys             State
	decisions        map[int64]*Decision // by transaction, where this member is the primary
	abortedTxns      map[int64]bool      // abort records, by transaction
	log              []Revision
	lastManifest     int  // the last revision that put the outer manifest
	compacted        int  // the first readable revision
	unavailableUntil int  // a step
	fullUntil        int  // a step
	strictlyFull     bool // see World.refusesWrites
}

// Revision is a member revision. Locks, clock and keys are the state after it.
type Revision struct {
	// What a watch of the reserved keys delivers.
	record      bool // such a watch delivers this revision
	manifests   []Manifest
	fence       bool // the revision put the fence record
	epoch, F    int64
	locks       []Lock
	slotOwners  [maxKeys]int64
	memberOwner int64

	// What other watches and reads of the past return.
	evs   []Event
	clock Clock
	keys  State

	foreign bool // written by a client other than metaetcd
}

// revision starts a new revision.
func (m *Member) revision() Revision { return Revision{epoch: m.epoch, F: m.F} }

// recorded starts a revision that writes a fence, a lock or a slot clock.
func (m *Member) recorded() Revision {
	rv := m.revision()
	rv.record = true
	return rv
}

// nextRevision returns the number of the next revision.
func (m *Member) nextRevision() int { return len(m.log) + 1 }

// commit appends a revision, with the member's state after it.
func (m *Member) commit(rv Revision) {
	rv.locks, rv.slotOwners, rv.memberOwner = m.locks(), m.lock, m.whole
	rv.clock, rv.keys = m.clock, m.keys
	m.checkClock(&rv)
	m.log = append(m.log, rv)
}

// store applies an event to its key, and returns it with the version and the
// member revisions filled in.
func (m *Member) store(e Event, rev int) Event {
	o := m.keys[e.key]
	if e.del {
		m.keys[e.key] = KV{}
		return e
	}
	e.kv.ver = o.ver + 1
	e.kv.nativeMod = rev
	e.kv.nativeCreate = o.nativeCreate
	if o.ver == 0 {
		e.kv.nativeCreate = rev
	}
	m.keys[e.key] = e.kv
	return e
}

// recordCommit records that an operation's first or later part committed. It
// fails the run if the stamp was already closed or used, or if the operation
// had committed before.
func (w *World) recordCommit(op *Op, T int64, evs []Event, first bool) {
	op.evs = append(op.evs, evs...)
	for _, p := range w.procs {
		for _, e := range evs {
			if W := p.closedFor(keysOf(e.key)); T <= W {
				w.fail("stamp %d of key %d (op %d) commits, but p%d closed W=%d for it", T, e.key, op.id, p.id, W)
			}
		}
	}
	if !first {
		return
	}
	op.committed++
	if op.committed > 1 {
		w.fail("op %d applied twice", op.id)
	}
	if o := w.byStamp[T]; o != nil && o != op {
		w.fail("stamp %d committed twice (ops %d, %d)", T, o.id, op.id)
	}
	w.byStamp[T] = op
	op.T = T
	w.committed = append(w.committed, op)
	for _, p := range w.procs {
		if p.ready && T <= p.W {
			w.fail("stamp %d (op %d) commits, but p%d closed W=%d", T, op.id, p.id, p.W)
		}
	}
}
