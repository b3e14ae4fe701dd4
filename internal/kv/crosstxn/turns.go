package crosstxn

import (
	"context"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Processes in different zones take turns at a contended lock. That affects speed, never results.
//
// A process near a member learns of a release there first, and its next request arrives first.
// So it would win nearly every race, and it cannot see who is waiting, because a rejected request
// leaves no trace. Instead, a process that has won a contended lock keeps its latches until the lock
// has been free for a gap, which is long enough for a distant process to take it.
//
// For example, A and B are near, and C and D are distant. A wins the lock, and then waits for
// a gap before it competes again. So does B. C and D then have only each other to race. After
// their turns, the gap passes, and the next round begins. A round thus costs one gap. See
// TestConflictingWritersOfTwoZonesTakeTurns.

const (
	// minZoneDistance is the least difference between two members' response times that is taken to
	// mean that they are in different zones. A smaller difference counts as noise.
	minZoneDistance = 20 * time.Millisecond
	// maxGapWait limits how long awaitGap waits for a contended lock to stay free, because another
	// process may never leave the lock free for that long.
	maxGapWait = time.Second
	// contestLife is how long a lock counts as contended after another process was seen to hold it.
	contestLife = 2 * maxGapWait
)

// contest records the last lock on a member that this process needed and found held by another
// transaction, and when it saw that lock.
type contest struct {
	slots []int // slots lists the locked slots. It is empty if the lock covers the whole member.
	seen  time.Time
}

func (r *Runner) noteContest(member int, slots []int) {
	r.contests[member].Store(&contest{slots: slots, seen: time.Now()})
}

// turnGap returns how long the transaction's locks must stay free before this process takes
// them again. It returns 0 if the locks are not contended, or the members are equally near.
// The difference between the members' response times estimates how much longer a process in
// another zone needs to learn of a release and to lock. The gap is twice that difference.
// Transactions with a slow member take turns through waitdie.go instead.
func (x *twoPhaseTxn) turnGap() time.Duration {
	if !x.contended() {
		return 0
	}
	quickest, slowest := x.runner.waitTimes.extremes(x.plan.Members...)
	inZones := slowest-quickest >= minZoneDistance && slowest > 2*quickest
	if slow, _ := x.splitBySpeed(); !inZones || len(slow) > 0 {
		return 0
	}
	return 2 * (slowest - quickest)
}

// contended reports whether another process has recently held a lock that the transaction needs.
func (x *twoPhaseTxn) contended() bool {
	for _, s := range x.participants {
		c := x.runner.contests[s.Member].Load()
		if c == nil || time.Since(c.seen) > contestLife {
			continue
		}
		needed := func(slot int) bool { return slices.Contains(s.Slots, slot) }
		if s.Whole || slices.ContainsFunc(c.slots, needed) {
			return true
		}
	}
	return false
}

// yieldTurn gives other processes a turn at the locks of a decided transaction, unless turnGap
// returns 0. It keeps the transaction's latches in the background until awaitGap returns, so that
// no transaction of this process takes the locks meanwhile.
func (x *twoPhaseTxn) yieldTurn() {
	gap := x.turnGap()
	if gap == 0 {
		return
	}
	held := x.latches
	x.latches = nil
	x.yielding.Add(1)
	wait := func() {
		defer x.yielding.Done()
		defer held.Release()
		x.awaitGap(gap)
	}
	if !x.runner.cfg.Stopper.Spawn(wait) {
		wait() // The process has stopped, so the wait returns at once and only releases the latches.
	}
}

// awaitGap waits until the transaction's locks are released, and no other process holds them one
// gap later. It gives up after maxGapWait.
func (x *twoPhaseTxn) awaitGap(gap time.Duration) {
	f := x.runner.cfg.Feeds.Now()
	if f == nil {
		return
	}
	ctx, cancel := context.WithTimeout(x.runner.cfg.Stopper.Context(), maxGapWait)
	defer cancel()
	isForeign := func(id format.TxnID) bool { return !x.runner.isActive(id) && id != x.holder.ID }
	for taken := true; taken; {
		for _, s := range x.participants {
			if f.Log.WaitUnlocked(ctx, s.Member, 0, s.Slots...) != nil {
				return
			}
		}
		if syncutil.Pause(ctx, gap) != nil {
			return
		}
		taken = false
		for _, s := range x.participants {
			if slices.ContainsFunc(f.Log.Holders(s.Member, s.Slots...), isForeign) {
				x.runner.noteContest(s.Member, s.Slots)
				taken = true
			}
		}
	}
}
