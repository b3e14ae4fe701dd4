package feed

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// unwantedDelay is added to the grace period for a gap that nothing in this
	// process waits for. The fencer closes such a gap only to bound memory.
	unwantedDelay = time.Second
	// stalledAfter is how long a gap may block W before Current.Present follows the highest
	// stamp instead.
	stalledAfter = time.Second
	// maxRecheck is the longest interval between checks of an overdue gap for which the
	// fencer has not raised a fence yet.
	maxRecheck = 50 * time.Millisecond
	// unevenFor is how long gapFencer.Uneven stays true after the last member was seen ahead of W.
	// It keeps the result from changing often, because package watch visits every client's watcher
	// on each change.
	unevenFor = time.Second
)

// fencerLog is the part of mergedlog.Log that the fencer uses.
type fencerLog interface {
	Closed() int64
	Highest() int64
	Blocked() bool
	Began(member int) int64
	MissingOn(member int) int64
	Position(member int) mergedlog.MemberState
	WaitReached(ctx context.Context, member int, rev int64) error
}

// fencerHost is what the fencer needs from its process. Only the methods that
// take a context may block.
type fencerHost interface {
	// epoch returns the clock's epoch, and syncEpoch refreshes it.
	epoch() int64
	syncEpoch(ctx context.Context)
	// lowestHeld returns the lowest stamp >= from that this process is about to commit on a
	// member, or math.MaxInt64.
	lowestHeld(member int, epoch, from int64) int64
	// wanted reports whether a request or a client's watcher is waiting for a missing stamp to be
	// closed on a member.
	wanted(member int, missing int64) bool
	// readFence reads a member's fence linearizably. raiseFence raises it to
	// rev, unless the fence is already higher or the member is in another epoch.
	readFence(ctx context.Context, member int) (member.Fence, error)
	raiseFence(ctx context.Context, member int, epoch, rev int64) (member.Fence, error)
	// becameUneven is called when gapFencer.Uneven becomes true, that is, when a member has closed
	// more revisions than W while a gap is overdue.
	becameUneven()
	// stalled receives the highest stamp on any member. It is called at each check for gaps
	// while a gap is older than stalledAfter.
	stalled(highest int64)
}

// gapFencer closes gaps, on each member separately. It gives a missing stamp a grace period
// to arrive on a member. After that period, the fencer raises the member's fence, which
// closes the stamp for the member's keys however slow or unavailable the other members are.
// W advances once the stamp has a mark or every member has such a fence.
//
// The fence is ordered in the member's log, so a missing write either appears
// before it or never commits. A fence is therefore always safe, and all that
// the fencer decides is when. An early fence rejects a write that was only
// slow, and every fence costs the member a raft proposal.
//
// Its methods are safe for concurrent use. Run is called once.
type gapFencer struct {
	log   fencerLog
	host  fencerHost
	least time.Duration // lower bound of the grace periods
	woken chan struct{}

	raisers     []*raiser // by member
	uneven      atomic.Bool
	unevenUntil time.Time // unevenUntil is when Uneven becomes false again. Only Run's goroutine uses it.

	mu sync.Mutex
	// epoch is the epoch to which the stamps in sighted and awaited belong. A rebuilt
	// clock may be lower than an earlier reading, and a fence there would close
	// revisions that are not allocated yet.
	epoch   int64
	sighted sightings
	awaited []int64 // by member, the highest stamp that a caller has waited for
	graces  []grace // by member
}

// newFencer returns a fencer that raises no fence until Run.
func newFencer(log fencerLog, host fencerHost, members int, least time.Duration) *gapFencer {
	f := &gapFencer{
		log:     log,
		host:    host,
		least:   least,
		woken:   make(chan struct{}, 1),
		awaited: make([]int64, members),
		graces:  make([]grace, members),
	}
	for i := range members {
		f.raisers = append(f.raisers, &raiser{f: f, member: i, jitter: minJitter})
	}
	return f
}

// Kick makes the fencer check for gaps. It never blocks.
func (f *gapFencer) Kick() { syncutil.Wake(f.woken) }

// Await tells the fencer that a caller waits for rev to close on some members, or on all if members
// is nil. The fencer then closes the gaps up to rev as soon as their grace period ends. rev must
// have been allocated in the given epoch.
func (f *gapFencer) Await(epoch, rev int64, members []int) {
	f.mu.Lock()
	if f.sightLocked(time.Now(), epoch, rev) {
		for _, i := range members {
			f.awaited[i] = max(f.awaited[i], rev)
		}
		for i := 0; members == nil && i < len(f.awaited); i++ {
			f.awaited[i] = max(f.awaited[i], rev)
		}
	}
	f.mu.Unlock()
	f.Kick()
}

// sightLocked records that the stamps up to rev are allocated in an epoch. It
// returns false if that epoch has ended.
func (f *gapFencer) sightLocked(now time.Time, epoch, rev int64) bool {
	if epoch > f.epoch {
		f.epoch = epoch
		f.sighted = nil
		clear(f.awaited)
	}
	if epoch == f.epoch {
		f.sighted.add(now, rev)
	}
	return epoch == f.epoch
}

// arrived adapts a member's grace period to the marks that its stream has just delivered. It
// returns how long the process had known that the oldest of their stamps was allocated.
func (f *gapFencer) arrived(member int, marks mergedlog.Marks) time.Duration {
	epoch := f.host.epoch()
	highest := f.log.Highest()
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now()
	f.sightLocked(now, epoch, highest)
	late, _ := f.sighted.age(now, marks.Lowest)
	fenced, _ := f.sighted.age(now, marks.LowestFenced)
	f.graces[member].observe(now, late, fenced)
	return late
}

// MinGrace is the lower bound of Grace, the time that a writer is given to commit a
// transaction. Most transactions take less.
const MinGrace = 20 * time.Millisecond

// Grace returns how long a live writer may take to commit on any member.
func (f *gapFencer) Grace() time.Duration {
	longest := MinGrace
	for i := range f.raisers {
		longest = max(longest, f.graceOf(i))
	}
	return longest
}

func (f *gapFencer) graceOf(member int) time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.graces[member].period(time.Now(), f.least)
}

// Uneven reports whether some member has closed more revisions than W while the gap above W
// is older than that member's grace period. It stays true for unevenFor afterwards.
func (f *gapFencer) Uneven() bool { return f.uneven.Load() }

// Run closes gaps until ctx is done.
func (f *gapFencer) Run(ctx context.Context) {
	var raising sync.WaitGroup
	defer raising.Wait()
	again := time.NewTimer(0)
	defer again.Stop()
	for {
		select {
		case <-f.woken:
		case <-again.C:
		case <-ctx.Done():
			return
		}
		if wait := f.check(ctx, &raising); wait > 0 {
			again.Reset(wait)
		} else {
			again.Stop()
		}
	}
}

// gap describes a stamp that has no mark yet. age is how long the process has known that the stamp
// is allocated, and grace is the grace period of the member on which it is to be closed.
type gap struct {
	epoch      int64
	age, grace time.Duration
	overdue    int64 // highest stamp that was allocated at least a grace period ago
	awaited    bool  // a caller has waited for the stamp on that member
}

// gapAt describes a stamp that is missing on a member. ok is false if the stamp
// is not known to be allocated.
func (f *gapFencer) gapAt(member int, stamp int64) (g gap, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now()
	if g.age, ok = f.sighted.age(now, stamp); ok {
		g.epoch = f.epoch
		g.grace = f.graces[member].period(now, f.least)
		g.awaited = f.awaited[member] >= stamp
		g.overdue = f.sighted.knownBy(now.Add(-g.grace))
	}
	return g, ok
}

// check starts an attempt to raise the fence of each member that has an overdue gap, and adds the
// attempts to raising. It returns the delay until the next check, or 0 if no check is needed before
// the next Kick.
func (f *gapFencer) check(ctx context.Context, raising *sync.WaitGroup) (wait time.Duration) {
	epoch := f.host.epoch()
	highest := f.log.Highest()
	closed := f.log.Closed()
	f.mu.Lock()
	f.sightLocked(time.Now(), epoch, highest)
	f.mu.Unlock()
	ahead := false
	for i, r := range f.raisers {
		// Look first at the gap just above W, because no member's gap is older. If that gap is
		// within the member's grace period, skip the member without locking the log. With many
		// processes, this is the usual case.
		g, ok := f.gapAt(i, closed+1)
		if !ok {
			break
		}
		if g.age < g.grace {
			wait = soonest(wait, g.grace-g.age)
			continue
		}
		if f.log.Began(i) == 0 { // Skip a member that has not joined the feed yet. Open raises its fence when it joins.
			continue
		}
		missing := f.log.MissingOn(i)
		ahead = ahead || (missing > closed+1 && f.log.Closed() == closed)
		wait = soonest(wait, r.check(ctx, raising, missing))
	}
	wait = soonest(wait, f.noteStall(closed, highest))
	return soonest(wait, f.noteUneven(ahead))
}

// noteStall calls host.stalled if the gap above W is older than stalledAfter. It returns the
// time until the gap reaches that age, or 0 if it already has or there is no gap.
func (f *gapFencer) noteStall(closed, highest int64) time.Duration {
	f.mu.Lock()
	age, isGap := f.sighted.age(time.Now(), closed+1)
	f.mu.Unlock()
	switch {
	case !isGap:
		return 0
	case age < stalledAfter:
		return stalledAfter - age
	}
	f.host.stalled(highest)
	return 0
}

// noteUneven updates Uneven, given whether a member is ahead of W now. It returns how long
// Uneven remains true, or 0.
func (f *gapFencer) noteUneven(ahead bool) time.Duration {
	if ahead {
		f.unevenUntil = time.Now().Add(unevenFor)
	}
	left := max(time.Until(f.unevenUntil), 0)
	if was := f.uneven.Swap(left > 0); left > 0 && !was {
		f.host.becameUneven()
	}
	return left
}

// soonest returns the shorter of two delays, of which 0 means never.
func soonest(a, b time.Duration) time.Duration {
	if a == 0 || b == 0 {
		return a + b
	}
	return min(a, b)
}
