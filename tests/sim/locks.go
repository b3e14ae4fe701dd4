package main

import "slices"

// This file has the member's side of locking for two-phase commit. The writer's
// side is in twophase.go.

// inf is the clock of a locked slot. It is above every stamp.
const inf = int64(1) << 61

// Lock names a transaction that holds locks, and its primary.
type Lock struct {
	id      int64
	primary int
}

// Share is what a transaction locks on one member: some slots, or all of it.
type Share struct {
	member int
	slots  []int
	whole  bool
}

// LockResponse is a member's response to a step of a two-phase commit.
type LockResponse struct {
	status       status
	keys         State
	clocks       []int64 // the slots' clocks before they were locked
	prevManifest int     // the last revision that put the manifest before the locks
	pos          int
}

// slotsLocked reports whether any slot is locked.
func (m *Member) slotsLocked() bool {
	return slices.ContainsFunc(m.lock[:], func(l int64) bool { return l != 0 })
}

// slotsLockedAt reports whether any slot was locked after a member revision.
func (m *Member) slotsLockedAt(rev int) bool {
	return rev > 0 && m.log[rev-1].slotOwners != [maxKeys]int64{}
}

func (m *Member) locks() (ls []Lock) {
	if m.whole != 0 {
		ls = append(ls, Lock{m.whole, m.wholePrimary})
	}
	for s, l := range m.lock {
		if l != 0 && !slices.Contains(ls, Lock{l, m.lockPrimary[s]}) {
			ls = append(ls, Lock{l, m.lockPrimary[s]})
		}
	}
	return ls
}

// holdsLocks reports whether a transaction holds all locks of its share.
func (m *Member) holdsLocks(id int64, sh Share) bool {
	if sh.whole {
		return m.whole == id
	}
	return !slices.ContainsFunc(sh.slots, func(s int) bool { return m.lock[s] != id })
}

// locksLeft reports whether any member has locks. A fully applied decision does
// not count: the next process that starts removes it.
func (w *World) locksLeft() bool {
	return slices.ContainsFunc(w.members, func(m *Member) bool { return len(m.locks()) > 0 })
}

// prepare locks a share and reads the member. It locks a whole member even if other
// transactions still hold slots there.
func (w *World) prepare(m *Member, epoch, id int64, primary int, sh Share) any {
	if m.epoch != epoch {
		return LockResponse{status: wrongEpoch}
	}
	if m.whole != 0 {
		return LockResponse{status: rejected, pos: len(m.log)}
	}
	r := LockResponse{keys: m.keys, prevManifest: m.lastManifest, pos: m.nextRevision()}
	for _, s := range sh.slots {
		if m.lock[s] != 0 {
			return LockResponse{status: rejected, pos: len(m.log)}
		}
	}
	if sh.whole {
		m.whole, m.wholePrimary = id, primary
	}
	for _, s := range sh.slots {
		r.clocks = append(r.clocks, m.slots[s])
		m.lock[s], m.lockPrimary[s], m.slots[s] = id, primary, inf
	}
	if w.enabled(locksPutManifest) {
		m.lastManifest = m.nextRevision()
	}
	m.commit(m.recorded())
	return r
}

var claimsWaitForSlots = newRule("xClaimRead", "a claimed member is read only when its slots are unlocked")

// readClaimed reads a claimed member. It is rejected while slots are locked.
func (w *World) readClaimed(m *Member, epoch, id int64) any {
	switch {
	case m.epoch != epoch:
		return LockResponse{status: wrongEpoch}
	case m.whole != id:
		return LockResponse{status: locksLost}
	case m.slotsLocked() && w.enabled(claimsWaitForSlots):
		return LockResponse{status: rejected}
	}
	return LockResponse{keys: m.keys}
}

var unlockRestoresClocks = newRule("xNoRestore", "a writer that unlocks slots restores their clocks")

// unlock releases the writer's own locks and restores the slots' clocks.
func (w *World) unlock(m *Member, id int64, sh Share, clocks []int64) any {
	if !m.holdsLocks(id, sh) {
		return LockResponse{}
	}
	if sh.whole {
		m.whole = 0
	}
	for i, s := range sh.slots {
		c := clocks[i]
		if !w.enabled(unlockRestoresClocks) {
			c = 0
		}
		m.lock[s], m.slots[s] = 0, c
	}
	m.commit(m.recorded())
	return LockResponse{}
}

var (
	epochGuardsAborts = newRule("xAbortEpoch", "an abort is guarded by the epoch of its stamp")
	abortsRaiseClock  = newRule("xAbortClk", "an abort raises the clock record")
)

// abort releases another process's locks. The old slot clocks are unknown, so
// the slots get the resolver's stamp, which a manifest marks.
func (w *World) abort(m *Member, id int64, whole bool, slots []int, epoch, stamp, W int64) any {
	switch {
	case !m.holdsLocks(id, Share{slots: slots, whole: whole}),
		m.epoch != epoch && w.enabled(epochGuardsAborts):
		return LockResponse{status: rejected}
	}
	rv := m.recorded()
	if whole {
		m.whole = 0
	} else {
		for _, s := range slots {
			m.lock[s], m.slots[s] = 0, stamp
		}
		w.putManifest(m, &rv, Manifest{epoch: epoch, W: W, entries: []Entry{{T: stamp}}}, w.enabled(abortsRaiseClock))
	}
	m.commit(rv)
	return LockResponse{}
}
