package feed

import (
	"context"
	"errors"
	"fmt"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"sync/atomic"
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// gap is the stamps that a fence should close in an epoch, from the lowest
// missing one to the highest overdue one.
type gap struct{ epoch, missing, due int64 }

// outcome is the result of an attempt to close a gap.
type outcome struct {
	contested bool // a fence has closed the gap, or will
	won       bool // this process raised that fence
	failed    bool // a member or its stream did not respond
	away      bool // the failure is not due to this process being slow
	took      time.Duration
}

// streamTimeout limits how long the streams may take to reach the revisions in
// the members' responses.
const streamsWithin = 2 * time.Second

// attemptCooldown is the pause after a failed attempt.
const rest = 50 * time.Millisecond

var (
	// errNoResponse reports that a request to a member failed.
	errNoAnswer = errors.New("a member does not respond")
	// errUnavailable reports that the member's stream made no progress either.
	errAway = fmt.Errorf("%w: it is unavailable", errNoAnswer)
	// errEpoch reports that a member is in another epoch.
	errEpoch = errors.New("a member is in another epoch")
)

// resolve starts an attempt on g in a new goroutine. It raises no fence before
// notBefore.
func (f *gapFencer) resolve(ctx context.Context, g gap, notBefore time.Time) {
	done := make(chan outcome, 1)
	f.busy = done
	wait, timeout := f.jitter.wait(), f.within()
	go func() { done <- f.attempt(ctx, g, notBefore, wait, timeout) }()
}

// memberTimeout returns how long a member may take to respond.
func (f *gapFencer) within() time.Duration {
	return min(max(answerWithin, 4*f.jitter.roundTrip, 2*f.Grace()), answerWithinMost)
}

// probeResult is the result of a probe.
type finding struct {
	away bool // a member did not respond and its stream is stalled
	sure bool // others responded in half the time, so this process is not just slow
	held bool // all members responded, but no fence can unblock W
	took time.Duration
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
		return unwanted
	}
	done := make(chan finding, 1)
	f.probed = done
	epoch, timeout, closed := f.epoch, min(max(answerWithin, 4*f.jitter.roundTrip), answerWithinMost), f.cfg.Log.Closed()
	if f.suspected {
		timeout = min(2*timeout, answerWithinMost)
	}
	go func() {
		again := time.NewTimer(answerWithin)
		defer again.Stop()
		begun := time.Now()
		var answers atomic.Int64 // responses within half the timeout
		_, err := f.each(ctx, gap{epoch: epoch}, timeout, all, func(ctx context.Context, i int) (member.Fence, error) {
			fence, err := f.lookAt(ctx, i)
			if err == nil && time.Since(begun) < timeout/2 {
				answers.Add(1)
			}
			return fence, err
		})
		p := finding{took: time.Since(begun)}
		if p.away = errors.Is(err, errAway) && f.cfg.Log.Closed() == closed; p.away {
			p.took, p.sure = 0, answers.Load() > 0
			done <- p
			return
		}
		select {
		case <-again.C:
		case <-ctx.Done():
		}
		missing, _, _ := f.cfg.Log.Gap()
		p.held = missing == 0 && f.cfg.Log.Closed() == closed
		done <- p
	}()
	return 0
}

// noteProbe applies a probe's result. A failure that could be due to this
// process being slow counts only if a second probe, with a longer timeout,
// confirms it.
func (f *gapFencer) found(p finding) {
	if p.took > 0 {
		f.jitter.requested(p.took)
	}
	if p.held || p.away && (p.sure || f.suspected) {
		f.setStuck(true)
	}
	f.suspected = p.away
}

func all(int) bool { return true }

func (f *gapFencer) lookAt(ctx context.Context, i int) (member.Fence, error) {
	return f.cfg.Members[i].Look(ctx)
}

// noteAttempt applies an attempt's outcome.
func (f *gapFencer) resolved(now time.Time, o outcome) {
	if o.failed {
		f.rested = now.Add(rest)
	}
	if o.contested {
		f.jitter.gapFenced(o.won)
	}
	if o.took > 0 {
		f.jitter.requested(o.took)
	}
	if o.away {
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
	if f.over(g, &o) {
		return o
	}
	begun := time.Now()
	fences, err := f.each(ctx, g, timeout, all, f.lookAt)
	took := time.Since(begun)
	if err != nil {
		if o.failed, o.away = true, errors.Is(err, errAway); !o.away {
			o.took = took // a lower bound
		}
		return o
	}
	o.took = took
	// Let the streams deliver everything that had committed when the fences
	// were read.
	if !f.reached(ctx, fences) {
		o.failed, o.away = true, true
		return o
	}
	if !pause(ctx, time.Until(notBefore)) || f.over(g, &o) || f.cfg.Holds(g.missing) {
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
	o.away = errors.Is(err, errAway) || err == nil && !f.reached(ctx, raised)
	o.failed = o.away || err != nil
	return o
}

// pause sleeps for d. It returns false if ctx is done first.
func pause(ctx context.Context, d time.Duration) bool { return syncutil.Pause(ctx, d) == nil }

// gapClosed reports whether g is closed, and records in o whether a fence
// closed it.
func (f *gapFencer) over(g gap, o *outcome) bool {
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
			return fence, errAway
		}
		return fence, errNoAnswer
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
	ctx, cancel := context.WithTimeout(ctx, streamsWithin)
	defer cancel()
	for i, fence := range fences {
		if f.cfg.Members[i].WaitReached(ctx, fence.Rev) != nil {
			return false
		}
	}
	return true
}
