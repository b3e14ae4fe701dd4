package feed

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
)

// degradedState is the fencer's state in degraded mode. While W is stuck, the
// fencer closes gaps member by member, so that requests to healthy members
// proceed.
type degradedState struct {
	busy    []bool   // by member, whether a raise is running
	done    chan int // members whose raise has finished
	running sync.WaitGroup
}

func newDegradedState(members int) degradedState {
	return degradedState{busy: make([]bool, members), done: make(chan int, members)}
}

// closeDegraded raises the fence of each member that lacks an overdue stamp. It
// does not wait for stamps that this process holds, because they are bound for
// an unavailable member. It returns the delay until the next call, or 0 if none
// is needed.
func (f *gapFencer) closeDegraded(ctx context.Context, now time.Time) (again time.Duration) {
	if !f.Stuck() || len(f.known) == 0 {
		return 0
	}
	if !f.wanted() {
		return recheckInterval
	}
	newest := f.known[len(f.known)-1].rev
	due := int64(0)
	for _, s := range f.known {
		if now.Sub(s.t) < f.Grace() {
			break
		}
		due = s.rev
	}
	for i, busy := range f.degraded.busy {
		missing := f.cfg.Log.MissingOn(i)
		switch {
		case busy || missing > newest:
		case missing > due:
			again = MinGrace
		default:
			f.raiseDegraded(ctx, i, gap{f.epoch, missing, due})
		}
	}
	return again
}

// raiseDegraded raises one member's fence, after a delay in which another
// process may do so.
func (f *gapFencer) raiseDegraded(ctx context.Context, i int, g gap) {
	f.degraded.busy[i] = true
	wait, timeout := f.jitter.wait(), f.memberTimeout()
	f.degraded.running.Go(func() {
		defer func() { f.degraded.done <- i }()
		if !pause(ctx, wait) || f.cfg.Log.MissingOn(i) > g.due {
			return
		}
		one := func(m int) bool { return m == i }
		fences, err := f.each(ctx, g, timeout, one, func(ctx context.Context, i int) (member.Fence, error) {
			r, err := f.cfg.Members[i].Raise(ctx, g.epoch, g.due)
			if err == nil && r.Raised && f.cfg.OnRaise != nil {
				f.cfg.OnRaise()
			}
			return r, err
		})
		switch {
		case errors.Is(err, errUnavailable): // The member may also be out of space and fail at once.
			pause(ctx, minMemberTimeout)
		case err != nil:
			pause(ctx, attemptCooldown)
		case !f.reached(ctx, fences) || f.cfg.Log.MissingOn(i) <= g.due:
			// The stream is stalled or the member has not begun, so another
			// raise would not help.
			pause(ctx, minMemberTimeout)
		}
	})
}

// soonest returns the shortest nonzero duration, or 0.
func soonest(times ...time.Duration) (shortest time.Duration) {
	for _, t := range times {
		if t > 0 && (shortest == 0 || t < shortest) {
			shortest = t
		}
	}
	return shortest
}
