package feed

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// unwantedDelay is added to the grace period for a gap that nothing in this
	// process waits for, so that another process can close it.
	unwantedDelay = time.Second
	// probeAfter is how long W may block a caller before the fencer probes for
	// an unavailable member.
	probeAfter = 50 * time.Millisecond
	// minMemberTimeout and maxMemberTimeout bound the time after which a silent
	// member counts as unavailable. It grows when requests and commits are
	// slow.
	minMemberTimeout = 250 * time.Millisecond
	maxMemberTimeout = time.Second
)

// fencerLog is the part of mergedlog.Log that the fencer uses.
type fencerLog interface {
	Gap() (missing, known int64, blocked bool)
	Closed() int64
	MissingOn(member int) int64
	FencedUpTo() int64
	FencedMarks() uint64
}

// fencerMember is the fencer's access to one member. Its functions may be
// called concurrently.
type fencerMember struct {
	// Read reads the member's fence linearizably.
	Read func(ctx context.Context) (member.Fence, error)
	// Raise raises the fence to rev, unless it is higher or in another epoch.
	// It reports the resulting fence to the log and returns it.
	Raise func(ctx context.Context, epoch, rev int64) (member.Fence, error)
	// WaitReached waits until the member's stream reaches a member revision.
	// Position returns the stream's current one.
	WaitReached func(ctx context.Context, rev int64) error
	Position    func() int64
}

// fencerConfig configures a gapFencer. Only Sync and the members' functions may
// block.
type fencerConfig struct {
	Log     fencerLog
	Members []fencerMember
	// Epoch returns the clock's epoch, and Sync refreshes it.
	Epoch func() int64
	Sync  func(ctx context.Context)
	// Holds reports whether this process holds a stamp, which it will soon
	// commit or abandon.
	Holds func(stamp int64) bool
	// Wanted reports whether a caller or watcher in this process waits for
	// something above W.
	Wanted func() bool
	// OnRaise is called for each raised fence, OnStuck when W becomes stuck,
	// and OnError for each failed request. All may be nil.
	OnRaise func()
	OnStuck func()
	OnError func(member int, err error)
}

// gapFencer closes gaps by raising the fence on every member. The fence is
// ordered in each member's log, so a missing write either appears before it or
// never commits. A fence is therefore always safe. But an early one rejects a
// write that was only slow, and each costs a raft proposal on every member. So
// the fencer follows these rules:
//
//   - It fences only stamps that it has known of for a grace period, which
//     adapts to commit latency (see grace).
//   - It first waits for a random time, so that usually only one process raises
//     the fence (see jitter).
//   - It reads the fences linearizably and lets the streams catch up before
//     raising. A gap that disappears by then was only this process's own lag.
//   - If no caller or watcher in this process waits for the gap, it gives other
//     processes more time, and then raises only to bound memory.
//
// Its methods are safe for concurrent use. Run is called once.
type gapFencer struct {
	cfg   fencerConfig
	woken chan struct{}
	grace grace

	mu      sync.Mutex
	awaited reading // highest clock reading that a caller waits for
	stuck   bool

	// Only the Run goroutine uses the remaining fields.
	epoch         int64 // epoch of known
	known         []sighting
	missing       int64            // gap at the last check; 0 if none, or if parts block W
	closed        int64            // W at the last check
	since         time.Time        // when W was first seen blocked there
	awaits        bool             // a caller waits for a clock reading above W
	blocked       bool             // an event or a caller waits in the log
	busy          chan outcome     // result of the running attempt, or nil
	cooldownUntil time.Time        // no attempt starts before this time
	probed        chan probeResult // result of the running probe, or nil

	suspected bool // the last probe found a member unavailable
	degraded  degradedState
	jitter    jitter
}

// reading is a clock reading. It is valid only in its epoch: a rebuilt clock
// may be lower, and a fence at the old reading would close revisions that are
// not allocated yet.
type reading struct{ epoch, rev int64 }

// sighting records that the stamps up to rev were allocated by time t.
type sighting struct {
	t   time.Time
	rev int64
}

// newFencer returns a fencer that is idle until Run.
func newFencer(cfg fencerConfig) *gapFencer {
	f := &gapFencer{cfg: cfg, woken: make(chan struct{}, 1), jitter: jitter{limit: minJitter}, degraded: newDegradedState(len(cfg.Members))}
	f.grace.set(MinGrace)
	return f
}

// Kick makes the fencer check for gaps. It never blocks.
func (f *gapFencer) Kick() { syncutil.Wake(f.woken) }

// Await records that a caller waits for rev, a clock reading in epoch.
func (f *gapFencer) Await(epoch, rev int64) {
	f.mu.Lock()
	if epoch > f.awaited.epoch || epoch == f.awaited.epoch && rev > f.awaited.rev {
		f.awaited = reading{epoch, rev}
	}
	f.mu.Unlock()
	f.Kick()
}

// awaitedIn returns the highest clock reading in epoch that a caller waits for,
// or 0.
func (f *gapFencer) awaitedIn(epoch int64) int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.awaited.epoch != epoch {
		return 0
	}
	return f.awaited.rev
}

// Grace returns how long a stamp may be missing before it is fenced off.
func (f *gapFencer) Grace() time.Duration { return f.grace.current() }

// Run closes gaps until ctx is done.
func (f *gapFencer) Run(ctx context.Context) {
	again := time.NewTimer(unwantedDelay)
	again.Stop()
	defer again.Stop()
	for {
		select {
		case <-f.woken:
		case <-again.C:
		case o := <-f.busy:
			f.busy = nil
			f.noteAttempt(time.Now(), o)
		case p := <-f.probed:
			f.probed = nil
			f.noteProbe(p)
		case i := <-f.degraded.done:
			f.degraded.busy[i] = false
		case <-ctx.Done():
			if f.busy != nil {
				<-f.busy
			}
			if f.probed != nil {
				<-f.probed
			}
			f.degraded.running.Wait()
			return
		}
		now := time.Now()
		if wait := soonest(f.check(ctx, now), f.probe(ctx, now), f.closeDegraded(ctx, now)); wait > 0 {
			again.Reset(wait)
		} else {
			again.Stop()
		}
	}
}

// check records the allocated stamps, adapts the grace period, and starts an
// attempt on an overdue gap. It returns the delay until the next check, or 0 if
// only an event calls for one. With many processes there is always some gap, so
// it avoids needless checks.
func (f *gapFencer) check(ctx context.Context, now time.Time) time.Duration {
	f.grace.adapt(now, f.cfg.Log.FencedMarks())
	if epoch := f.cfg.Epoch(); epoch != f.epoch {
		f.epoch, f.known, f.missing = epoch, nil, 0
	}
	awaited := f.awaitedIn(f.epoch)
	missing, known, blocked := f.cfg.Log.Gap()
	known = max(known, awaited)
	f.noteCommitted(now, missing)
	if missing > known {
		f.known, f.since, f.awaits, f.blocked = f.known[:0], time.Time{}, false, false
		f.setStuck(false)
		return 0
	}
	f.noteMoved(now)
	f.noteKnown(now, known)
	f.awaits, f.blocked = awaited > f.closed, blocked
	if missing == 0 { // this case is for the Resolver
		return 0
	}
	f.missing = missing
	switch {
	case f.busy != nil:
		return 0 // Run checks again when the attempt ends
	case f.cfg.Holds(missing): // This process will soon commit or abandon the stamp.
		return 0
	case now.Before(f.cooldownUntil):
		return f.cooldownUntil.Sub(now)
	}
	overdue, wait := f.due(now, missing, awaited >= missing, blocked)
	if overdue.rev > 0 {
		f.resolve(ctx, gap{f.epoch, missing, overdue.rev}, overdue.t.Add(f.Grace()))
	}
	return wait
}

// noteKnown records that the stamps up to known were allocated. It merges
// sightings that are older than every timeout.
func (f *gapFencer) noteKnown(now time.Time, known int64) {
	old := 0
	for old+1 < len(f.known) && now.Sub(f.known[old+1].t) > maxGrace+unwantedDelay {
		old++
	}
	f.known = slices.Delete(f.known, 0, old)
	if n := len(f.known); n == 0 || f.known[n-1].rev < known {
		f.known = append(f.known, sighting{now, known})
	}
}

// noteMoved clears the stuck state once W has moved.
func (f *gapFencer) noteMoved(now time.Time) {
	if closed := f.cfg.Log.Closed(); closed != f.closed || f.since.IsZero() {
		f.closed, f.since = closed, now
		f.setStuck(false)
	}
}

// noteCommitted reports to the grace period how long the previous gap lasted,
// unless a fence may have closed it or an outage prolonged it.
func (f *gapFencer) noteCommitted(now time.Time, missing int64) {
	if f.missing == 0 || missing == f.missing {
		return
	}
	if f.cfg.Log.FencedUpTo() < f.missing && !f.Stuck() {
		for _, s := range f.known {
			if s.rev >= f.missing {
				f.grace.committed(s.t, now)
				break
			}
		}
	}
	f.missing = 0
	n := 0
	for n < len(f.known) && f.known[n].rev < missing {
		n++
	}
	f.known = append(f.known[:0], f.known[n:]...)
}

// due returns the latest sighting that will be older than the grace period once
// an attempt has read the fences. It returns none if the missing stamp is newer
// than that or nothing waits for it. wait, if not 0, is when to check again.
func (f *gapFencer) due(now time.Time, missing int64, awaited, blocked bool) (overdue sighting, wait time.Duration) {
	if !awaited && !blocked {
		return overdue, 0
	}
	late := f.Grace() - min(f.Grace()/2, f.jitter.roundTrip)
	if wait := f.overdueIn(now, missing, late); wait > 0 {
		return overdue, wait
	}
	if !awaited && !f.cfg.Wanted() {
		late += unwantedDelay
		if f.overdueIn(now, missing, late) > 0 {
			return overdue, recheckInterval
		}
	}
	for _, s := range f.known {
		if now.Sub(s.t) < late {
			break
		}
		overdue = s
	}
	return overdue, 0
}

// recheckInterval is how often the fencer checks whether a gap has become
// wanted.
const recheckInterval = 50 * time.Millisecond

// overdueIn returns the time until the missing stamp has been known for late.
func (f *gapFencer) overdueIn(now time.Time, missing int64, late time.Duration) time.Duration {
	for _, s := range f.known {
		if s.rev >= missing {
			return max(late-now.Sub(s.t), 0)
		}
	}
	return late
}

// wanted reports whether a caller or watcher in this process waits for
// something above W.
func (f *gapFencer) wanted() bool { return f.awaits || f.blocked && f.cfg.Wanted() }

// setStuck records whether W is stuck.
func (f *gapFencer) setStuck(stuck bool) {
	f.mu.Lock()
	found := stuck && !f.stuck
	f.stuck = stuck
	f.mu.Unlock()
	if found && f.cfg.OnStuck != nil {
		f.cfg.OnStuck()
	}
}

// Stuck reports whether W is blocked by a member that is unavailable or out of
// space.
func (f *gapFencer) Stuck() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.stuck
}
