package main

// This file has the writer's side of locking a whole member while other
// transactions may hold slots there.

var (
	streamShowsSlotLocks = newRule("xSeeLocks", "slots count as free only if the stream has reached the manifest before the lock")
	streamShowsReleases  = newRule("xSeeRelease", "a locked member is read again if a slot has been released since the lock")
)

// slotsWereFree reports whether the stream proves that no slot was locked when the
// whole member was locked and read.
func (t *Task) slotsWereFree(m *Member, lock LockResponse) bool {
	w := t.w
	t.wait(true, func() bool { return t.p.streams[m.id].pos >= lock.prevManifest || !w.enabled(streamShowsSlotLocks) })
	if w.coin(0.1) { // The process may be slow to look.
		t.idle()
	}
	s := t.p.streams[m.id]
	if s.pos < 0 || s.begin > lock.pos || (s.pos < lock.prevManifest && w.enabled(streamShowsSlotLocks)) {
		return false
	}
	for rev := lock.pos; rev < s.pos && w.enabled(streamShowsReleases); rev++ {
		if m.slotsLockedAt(rev) {
			return false
		}
	}
	return !m.slotsLockedAt(s.pos)
}

var claimsEnd = newRule("xClaimEnd",
	"a claimed member whose slots stay locked is left free until their release, because they may wait for an unavailable member")

// readWhenFree waits until the slots of a claimed member, one that is locked as a whole,
// are released, and reads it. If that takes long, it releases the member, because
// the claim blocks all other writers.
func (t *Task) readWhenFree(a *attempt, m *Member) (LockResponse, bool) {
	w := t.w
	for attemptsLeft := 5; ; attemptsLeft-- {
		if attemptsLeft == 0 && w.enabled(claimsEnd) {
			t.callMember(m, "unclaim", func() any { return w.unlock(m, a.id, Share{whole: true}, nil) })
			t.idle()
			return LockResponse{}, false
		}
		if !t.wait(true, func() bool { return !m.slotsLocked() || !w.enabled(claimsWaitForSlots) }) {
			t.resolveBlockingLocks(m.id, nil)
		}
		r, ok := t.callMember(m, "read claimed", func() any { return w.readClaimed(m, a.epoch, a.id) })
		if !ok {
			return LockResponse{}, false
		}
		if resp := r.(LockResponse); resp.status != rejected {
			return resp, true
		}
	}
}

// awaitSlots waits until the stream shows the release of every slot that it now
// shows as locked. Transactions that claimed the member again at once would take
// turns, and together block it for as long as a slot waits for an unavailable member.
func (t *Task) awaitSlots(member int) {
	s := t.p.streams[member]
	if s.pos <= 0 {
		return
	}
	for slot, owner := range s.m.log[s.pos-1].slotOwners {
		if owner != 0 {
			t.wait(false, func() bool { return s.pos > 0 && s.m.log[s.pos-1].slotOwners[slot] != owner })
		}
	}
}
