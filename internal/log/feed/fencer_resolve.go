package feed

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// gap is the stamps that a fence should close in an epoch, from the lowest
// missing one to the highest overdue one.
type gap struct{ epoch, missing, due int64 }

// outcome is the result of an attempt to close a gap.
type outcome struct {
	contested   bool // a fence has closed the gap, or will
	won         bool // this process raised that fence
	failed      bool // a member or its stream did not respond
	unavailable bool // the failure is not due to this process being slow
	took        time.Duration
}

// streamTimeout limits how long the streams may take to reach the revisions in
// the members' responses.
const streamTimeout = 2 * time.Second

// attemptCooldown is the pause after a failed attempt.
const attemptCooldown = 50 * time.Millisecond

var (
	// errNoResponse reports that a request to a member failed.
	errNoResponse = errors.New("a member does not respond")
	// errUnavailable reports that the member's stream made no progress either.
	errUnavailable = fmt.Errorf("%w: it is unavailable", errNoResponse)
	// errEpoch reports that a member is in another epoch.
	errEpoch = errors.New("a member is in another epoch")
)

// resolve starts an attempt on g in a new goroutine. It raises no fence before
// notBefore.
func (f *gapFencer) resolve(ctx context.Context, g gap, notBefore time.Time) {
	done := make(chan outcome, 1)
	f.busy = done
	wait, timeout := f.jitter.wait(), f.memberTimeout()
	go func() { done <- f.attempt(ctx, g, notBefore, wait, timeout) }()
}

// memberTimeout returns how long a member may take to respond.
func (f *gapFencer) memberTimeout() time.Duration {
	return min(max(minMemberTimeout, 4*f.jitter.roundTrip, 2*f.Grace()), maxMemberTimeout)
}

// probeResult is the result of a probe.
type probeResult struct {
	unavailable bool // a member did not respond and its stream is stalled
	sure        bool // others responded in half the time, so this process is not just slow
	unfenceable bool // all members responded, but no fence can unblock W
	took        time.Duration
}

// probe checks for an unavailable member once a caller has waited for
// probeAfter. An attempt could find that out too late, because the gap may not
// be overdue for a long time, or may not be one that a fence closes. probe
// returns the delay until the next call, or 0 if none is needed.
func (f *gapFencer) probe(ctx context.Context, now time.Time) time.Duration {
	if !f.awaits && !f.blocked || f.probed != nil || f.Stuck() {
		return 0
	}
	if left := probeAfter - now.Sub(f.since); left > 0 {
		return left
	}
	if !f.wanted() {
		return recheckInterval
	}
	done := make(chan probeResult, 1)
	f.probed = done
	epoch, timeout, closed := f.epoch, min(max(minMemberTimeout, 4*f.jitter.roundTrip), maxMemberTimeout), f.cfg.Log.Closed()
	if f.suspected {
		timeout = min(2*timeout, maxMemberTimeout)
	}
	go func() {
		again := time.NewTimer(minMemberTimeout)
		defer again.Stop()
		begun := time.Now()
		var responses atomic.Int64 // responses within half the timeout
		_, err := f.each(ctx, gap{epoch: epoch}, timeout, all, func(ctx context.Context, i int) (member.Fence, error) {
			fence, err := f.readFence(ctx, i)
			if err == nil && time.Since(begun) < timeout/2 {
				responses.Add(1)
			}
			return fence, err
		})
		p := probeResult{took: time.Since(begun)}
		if p.unavailable = errors.Is(err, errUnavailable) && f.cfg.Log.Closed() == closed; p.unavailable {
			p.took, p.sure = 0, responses.Load() > 0
			done <- p
			return
		}
		select {
		case <-again.C:
		case <-ctx.Done():
		}
		missing, _, _ := f.cfg.Log.Gap()
		p.unfenceable = missing == 0 && f.cfg.Log.Closed() == closed
		done <- p
	}()
	return 0
}

// noteProbe applies a probe's result. A failure that could be due to this
// process being slow counts only if a second probe, with a longer timeout,
// confirms it.
func (f *gapFencer) noteProbe(p probeResult) {
	if p.took > 0 {
		f.jitter.requested(p.took)
	}
	if p.unfenceable || p.unavailable && (p.sure || f.suspected) {
		f.setStuck(true)
	}
	f.suspected = p.unavailable
}

func all(int) bool { return true }

func (f *gapFencer) readFence(ctx context.Context, i int) (member.Fence, error) {
	return f.cfg.Members[i].Read(ctx)
}

// noteAttempt applies an attempt's outcome.
func (f *gapFencer) noteAttempt(now time.Time, o outcome) {
	if o.failed {
		f.cooldownUntil = now.Add(attemptCooldown)
	}
	if o.contested {
		f.jitter.gapFenced(o.won)
	}
	if o.took > 0 {
		f.jitter.requested(o.took)
	}
	if o.unavailable {
		f.setStuck(true)
	}
}

// attempt closes g. It first sleeps for wait, so that another process can do
// so, and raises no fence before notBefore. timeout applies to each round of
// requests.
func (f *gapFencer) attempt(ctx context.Context, g gap, notBefore time.Time, wait, timeout time.Duration) (o outcome) {
	if !pause(ctx, wait) {
		return o
	}
	if f.gapClosed(g, &o) {
		return o
	}
	begun := time.Now()
	fences, err := f.each(ctx, g, timeout, all, f.readFence)
	took := time.Since(begun)
	if err != nil {
		if o.failed, o.unavailable = true, errors.Is(err, errUnavailable); !o.unavailable {
			o.took = took // a lower bound
		}
		return o
	}
	o.took = took
	// Let the streams deliver everything that had committed when the fences
	// were read.
	if !f.reached(ctx, fences) {
		o.failed, o.unavailable = true, true
		return o
	}
	if !pause(ctx, time.Until(notBefore)) || f.gapClosed(g, &o) || f.cfg.Holds(g.missing) {
		return o
	}
	lower := func(i int) bool { return fences[i].Fence < g.due }
	var won atomic.Bool
	raised, err := f.each(ctx, g, timeout, lower, func(ctx context.Context, i int) (member.Fence, error) {
		r, err := f.cfg.Members[i].Raise(ctx, g.epoch, g.due)
		if err == nil && r.Raised {
			won.Store(true)
			if f.cfg.OnRaise != nil {
				f.cfg.OnRaise()
			}
		}
		return r, err
	})
	o.contested, o.won = true, won.Load()
	o.unavailable = errors.Is(err, errUnavailable) || err == nil && !f.reached(ctx, raised)
	o.failed = o.unavailable || err != nil
	return o
}

// pause sleeps for d. It returns false if ctx is done first.
func pause(ctx context.Context, d time.Duration) bool { return syncutil.Pause(ctx, d) == nil }

// gapClosed reports whether g is closed, and records in o whether a fence
// closed it.
func (f *gapFencer) gapClosed(g gap, o *outcome) bool {
	missing, _, _ := f.cfg.Log.Gap()
	if missing == g.missing && f.cfg.Epoch() == g.epoch {
		return false
	}
	o.contested = f.cfg.Log.FencedUpTo() >= g.missing
	return true
}

// each calls ask for the chosen members concurrently. It fails if a member does
// not respond in time or is not in g's epoch. errUnavailable means that a
// member is unavailable, while errNoResponse may also mean that this process is
// slow.
func (f *gapFencer) each(
	ctx context.Context, g gap, timeout time.Duration, chosen func(i int) bool, ask func(ctx context.Context, i int) (member.Fence, error),
) ([]member.Fence, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	fences, errs := make([]member.Fence, len(f.cfg.Members)), make([]error, len(f.cfg.Members))
	_ = syncutil.FanOutAll(len(fences), func(i int) error { // all errors count, not only the first
		if chosen(i) {
			fences[i], errs[i] = f.askMember(ctx, g.epoch, i, ask)
		}
		return nil
	})
	return fences, errors.Join(errs...)
}

// askMember sends one request to a member and classifies its failure.
func (f *gapFencer) askMember(ctx context.Context, epoch int64, i int, ask func(ctx context.Context, i int) (member.Fence, error)) (member.Fence, error) {
	before := f.cfg.Members[i].Position()
	fence, err := ask(ctx, i)
	switch {
	case err != nil:
		if f.cfg.OnError != nil {
			f.cfg.OnError(i, err)
		}
		if f.cfg.Members[i].Position() == before {
			return fence, errUnavailable
		}
		return fence, errNoResponse
	case fence.Epoch != epoch:
		f.cfg.Sync(ctx)
		return fence, errEpoch
	}
	return fence, nil
}

// reached waits until the streams reach the revisions at which the fences were
// read. It allows more time than for requests, because this process may be
// slow.
func (f *gapFencer) reached(ctx context.Context, fences []member.Fence) bool {
	ctx, cancel := context.WithTimeout(ctx, streamTimeout)
	defer cancel()
	for i, fence := range fences {
		if f.cfg.Members[i].WaitReached(ctx, fence.Rev) != nil {
			return false
		}
	}
	return true
}
