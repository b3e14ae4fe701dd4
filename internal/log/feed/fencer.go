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
	// stalledAfter is the age of a gap at which W no longer stands for the present.
	stalledAfter = time.Second
	// maxRecheck limits the interval at which the fencer looks again at an
	// overdue gap that it has left alone.
	maxRecheck = 50 * time.Millisecond
	// unevenFor is how long Uneven outlasts its cause, because the watch hub
	// visits every watcher when the result changes.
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
	// lowestHeld returns the lowest stamp, from the given one on, that this
	// process is about to commit on a member, or math.MaxInt64.
	lowestHeld(member int, epoch, from int64) int64
	// wanted reports whether a caller or watcher needs a member to close the
	// missing stamp.
	wanted(member int, missing int64) bool
	// readFence reads a member's fence linearizably. raiseFence raises it to
	// rev, unless it is higher or in another epoch.
	readFence(ctx context.Context, member int) (member.Fence, error)
	raiseFence(ctx context.Context, member int, epoch, rev int64) (member.Fence, error)
	// becameUneven is called when Uneven becomes true.
	becameUneven()
	// stalled is called with the highest stamp, whenever that may have changed while
	// a gap is older than stalledAfter.
	stalled(highest int64)
}

// gapFencer closes gaps, on each member separately. A missing stamp that was
// bound for a member arrives within that member's grace period. After that, the
// fencer raises that member's fence, which closes the stamp for its keys however
// slow or unavailable the other members are. W moves once the stamp has a mark
// or every member has such a fence.
//
// The fence is ordered in the member's log, so a missing write either appears
// before it or never commits. A fence is therefore always safe, and all that
// the fencer decides is when. An early fence rejects a write that was only
// slow, and each costs the member a raft proposal.
//
// Its methods are safe for concurrent use. Run is called once.
type gapFencer struct {
	log   fencerLog
	host  fencerHost
	least time.Duration // lower bound of the grace periods
	woken chan struct{}

	raisers     []*raiser // by member
	uneven      atomic.Bool
	unevenUntil time.Time // only Run uses it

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

// Await records that a caller waits for rev, a clock reading in epoch, to close
// on some members. nil stands for all members.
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
		f.epoch, f.sighted = epoch, nil
		clear(f.awaited)
	}
	if epoch == f.epoch {
		f.sighted.add(now, rev)
	}
	return epoch == f.epoch
}

// arrived adapts a member's grace period to marks that its stream has just
// delivered, and returns the lateness of the oldest.
func (f *gapFencer) arrived(member int, marks mergedlog.Marks) time.Duration {
	epoch, highest := f.host.epoch(), f.log.Highest()
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now()
	f.sightLocked(now, epoch, highest)
	late, _ := f.sighted.age(now, marks.Lowest)
	fenced, _ := f.sighted.age(now, marks.LowestFenced)
	f.graces[member].observe(now, late, fenced)
	return late
}

// MinGrace is the least time that a writer gets for a transaction. Most take
// less.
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

// Uneven reports whether W is overdue for a member whose own closed revision is
// ahead of it, or was so recently.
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

// gap describes a missing stamp as one member sees it.
type gap struct {
	epoch      int64
	age, grace time.Duration
	overdue    int64 // highest stamp that has been known for the grace period
	awaited    bool  // a caller has waited for the stamp on that member
}

// gapAt describes a stamp that is missing on a member. ok is false if the stamp
// is not known to be allocated.
func (f *gapFencer) gapAt(member int, stamp int64) (g gap, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := time.Now()
	if g.age, ok = f.sighted.age(now, stamp); ok {
		g.epoch, g.grace, g.awaited = f.epoch, f.graces[member].period(now, f.least), f.awaited[member] >= stamp
		g.overdue = f.sighted.knownBy(now.Add(-g.grace))
	}
	return g, ok
}

// check starts the raisers of members that have an overdue gap. It returns the
// delay until the next check, or 0 if only an event calls for one.
func (f *gapFencer) check(ctx context.Context, raising *sync.WaitGroup) (wait time.Duration) {
	epoch, highest, closed := f.host.epoch(), f.log.Highest(), f.log.Closed()
	f.mu.Lock()
	f.sightLocked(time.Now(), epoch, highest)
	f.mu.Unlock()
	ahead := false
	for i, r := range f.raisers {
		// No member's gap is older than the gap just above W. With many processes there is
		// always a recent gap, and the check ends here without locking the log.
		g, ok := f.gapAt(i, closed+1)
		if !ok {
			break
		}
		if g.age < g.grace {
			wait = soonest(wait, g.grace-g.age)
			continue
		}
		if f.log.Began(i) == 0 { // Open fences the member when it joins.
			continue
		}
		missing := f.log.MissingOn(i)
		ahead = ahead || missing > closed+1 && f.log.Closed() == closed
		wait = soonest(wait, r.check(ctx, raising, missing))
	}
	wait = soonest(wait, f.noteStall(closed, highest))
	return soonest(wait, f.noteUneven(ahead))
}

// noteStall tells the host if the gap above W is older than stalledAfter. Otherwise it
// returns the time until then, or 0 if there is no gap.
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

// noteUneven updates Uneven, and returns the time until it may end, or 0.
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
