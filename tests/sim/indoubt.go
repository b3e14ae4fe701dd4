package main

// status is the outcome of a request.
type status int

const (
	done       status = iota // committed, or locked
	rejected                 // a guard failed
	wrongEpoch               // the member is in another epoch
	inDoubt                  // the response was lost
	unsent                   // no stamp was allocated
	locksLost                // the transaction no longer has its locks
)

// Outcome is the result of an operation in a write queue.
type Outcome struct {
	status status
	T      int64
	epoch  int64
	result []int64
}

// closed waits until T is closed for the keys, and raises fences if that takes
// long. With thisEpoch, it returns false as soon as the epoch changes.
func (t *Task) closed(keys Keys, T int64, thisEpoch bool) bool {
	p, e := t.p, t.p.epoch
	left := func() bool { return thisEpoch && p.epoch != e }
	for p.closedFor(keys) < T {
		if left() {
			return false
		}
		if t.wait(true, func() bool { return p.closedFor(keys) >= T || left() }) {
			continue
		}
		if thisEpoch {
			t.fence(keys, T, e)
			if t.w.readsMembers() { // A new reading may be lower.
				return p.closedFor(keys) >= T
			}
		} else {
			t.fence(keys, T, p.epoch)
		}
	}
	return true
}

var (
	inDoubtUsesOwnMark = newRule("awSettle", "an in-doubt write is resolved by its mark in its own epoch on its own member, not by the closed revision")
	marksGiveOutcome   = newRule("awRefused", "a mark says whether the stamp committed or was rejected")
	waitsUseStampEpoch = newRule("awRead", "a wait for a stamp raises fences in the stamp's epoch, and a reader reads the clock again after an epoch change")
)

// resolveInDoubt reports whether a write whose response was lost has committed.
// It waits until the member's stream shows the stamp's mark, a fence at or
// above the stamp, or a newer epoch.
func (t *Task) resolveInDoubt(member int, T, epoch int64) bool {
	w, p := t.w, t.p
	if !w.enabled(inDoubtUsesOwnMark) {
		t.closed(w.allKeys(), T, false)
		seen := p.marks[T]
		return seen != nil && seen.committed
	}
	s, own := p.streams[member], w.keysOn(member, w.allKeys())
	marked := func() bool {
		seen := p.marks[T]
		return seen != nil && seen.epoch == epoch && seen.member == member
	}
	dead := func() bool { return s.epoch > epoch || s.F >= T }
	for {
		switch {
		case marked():
			return p.marks[T].committed || !w.enabled(marksGiveOutcome)
		case dead():
			return false
		}
		if t.wait(true, func() bool { return marked() || dead() }) {
			continue
		}
		if w.enabled(waitsUseStampEpoch) {
			t.fence(own, T, epoch)
		} else {
			t.fence(own, T, p.epoch)
		}
	}
}
