package feed

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// A process waits for a random time before it raises a fence. minJitter limits that wait for
	// the process that raised the last fence. maxJitter and jitterRoundTrips limit it for the other
	// processes.
	minJitter        = time.Millisecond
	maxJitter        = 250 * time.Millisecond
	jitterRoundTrips = 8
	// minMemberTimeout and maxMemberTimeout bound the timeout of one request, after which
	// another server of the member may respond sooner. The timeout grows between these
	// bounds when requests and commits are slow.
	minMemberTimeout = 250 * time.Millisecond
	maxMemberTimeout = time.Second
	// streamTimeout limits how long the stream may take to reach the revision
	// in a response. It is longer than a request's timeout, because this process
	// may be slow to handle the stream.
	streamTimeout = 2 * time.Second
	// retryInterval is the least time between failed attempts, because a member
	// that is out of space fails them at once.
	retryInterval = 250 * time.Millisecond
)

// raiser raises one member's fence for the fencer. To spare the member, it
// follows these rules:
//
//   - It acts at once only if something in this process waits for the gap on
//     this member.
//   - It stays below the stamps that this process is sending to the member.
//   - It first waits for a random time. The limit doubles each time that
//     another process raises the fence first, and is reset when this process does.
//     One process therefore keeps raising, and the others see its fence in time.
//   - It reads the fence linearizably and lets the stream catch up. A gap that
//     disappears by then was only this process's own lag.
type raiser struct {
	f      *gapFencer
	member int
	busy   atomic.Bool // busy is true while an attempt to raise the fence is running.

	// Only the running attempt uses these fields.
	jitter    time.Duration // jitter limits the random wait before the next attempt.
	roundTrip time.Duration // roundTrip is a moving average of the time that a read of the fence takes.
}

// check starts an attempt to raise the fence if missing, the member's lowest missing stamp,
// is overdue and has to be closed. It returns the delay until the next check, or 0 if no
// check is needed before the next Kick.
func (r *raiser) check(ctx context.Context, raising *sync.WaitGroup, missing int64) time.Duration {
	f := r.f
	g, ok := f.gapAt(r.member, missing)
	if !ok || r.busy.Load() {
		return 0
	}
	if g.age < g.grace {
		return g.grace - g.age
	}
	longOverdue := g.age >= g.grace+unwantedDelay
	needed := g.awaited || (longOverdue && f.log.Blocked()) || f.host.wanted(r.member, missing)
	target := int64(0)
	if needed {
		target = r.target(g, missing)
	}
	if target < missing {
		return min(max(g.age, minJitter), maxRecheck)
	}
	r.busy.Store(true)
	raising.Go(func() {
		defer f.Kick()
		defer r.busy.Store(false)
		retryAt := time.Now().Add(retryInterval)
		if err := r.attempt(ctx, g.epoch, target); err != nil && f.host.epoch() == g.epoch {
			_ = syncutil.Pause(ctx, time.Until(retryAt))
		}
	})
	return 0
}

// target returns the stamp that the fence may be raised to: the highest overdue stamp that
// is below all stamps that this process is about to commit on the member.
func (r *raiser) target(g gap, missing int64) int64 {
	return min(g.overdue, r.f.host.lowestHeld(r.member, g.epoch, missing)-1)
}

// attempt tries once to close the stamps up to target on the member. It waits for a random time,
// reads the fence, and raises the fence only if the stamps are still not closed.
func (r *raiser) attempt(ctx context.Context, epoch, target int64) error {
	f := r.f
	if err := syncutil.Pause(ctx, r.jitter/2+rand.N(r.jitter/2)); err != nil || r.closed(target) {
		return err
	}
	// Read the fence first, which may show that no raise is needed. If the read exceeds even
	// the longest timeout, raise the fence anyway, because a raise takes effect even if its
	// response comes too late.
	tooSlow := false
	longest := r.timeout() == maxMemberTimeout
	_, err := r.ask(ctx, epoch, func(ctx context.Context) (member.Fence, error) {
		began := time.Now()
		fence, err := f.host.readFence(ctx, r.member)
		r.roundTrip += (time.Since(began) - r.roundTrip) / 4
		tooSlow = longest && errors.Is(ctx.Err(), context.DeadlineExceeded)
		return fence, err
	})
	if (err != nil && !tooSlow) || r.closed(target) {
		return err
	}
	// Raise the target to include the stamps that have become overdue since the attempt began.
	missing := f.log.MissingOn(r.member)
	if g, ok := f.gapAt(r.member, missing); ok && g.epoch == epoch {
		target = max(target, r.target(g, missing))
	}
	fence, err := r.ask(ctx, epoch, func(ctx context.Context) (member.Fence, error) {
		return f.host.raiseFence(ctx, r.member, epoch, target)
	})
	switch {
	case fence.Raised:
		r.jitter = minJitter
	case err == nil:
		r.increaseJitter()
	}
	return err
}

// closed reports whether the stamps up to target have been closed on the member since the attempt
// began. If another process's fence has closed them, it also calls increaseJitter.
func (r *raiser) closed(target int64) bool {
	if r.f.log.Position(r.member).Fence >= target {
		r.increaseJitter()
	}
	return r.f.log.MissingOn(r.member) > target
}

// increaseJitter lengthens the random wait of later attempts, after another process has raised the
// fence first.
func (r *raiser) increaseJitter() {
	r.jitter = min(2*r.jitter, jitterRoundTrips*max(r.roundTrip, minJitter), maxJitter)
}

// timeout returns the timeout for the next request to the member.
func (r *raiser) timeout() time.Duration {
	return min(max(minMemberTimeout, 4*r.roundTrip, 2*r.f.graceOf(r.member)), maxMemberTimeout)
}

// errEpoch reports that a member is in another epoch.
var errEpoch = errors.New("the member is in another epoch")

// ask calls send, which reads or raises the fence. It then waits until the member's stream
// has delivered everything that had committed before the response.
func (r *raiser) ask(ctx context.Context, epoch int64, send func(ctx context.Context) (member.Fence, error)) (member.Fence, error) {
	sending, cancel := context.WithTimeout(ctx, r.timeout())
	defer cancel()
	fence, err := send(sending)
	if err != nil {
		return fence, err
	}
	if fence.Epoch != epoch {
		r.f.host.syncEpoch(sending)
		return fence, errEpoch
	}
	ctx, cancel = context.WithTimeout(ctx, streamTimeout)
	defer cancel()
	return fence, r.f.log.WaitReached(ctx, r.member, fence.Rev)
}
