package feed

import (
	"context"
	"errors"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"sync"
	"time"
)

// apart closes the gaps of single members while the closed revision is stuck: whoever needs only members that are well goes on then.
type apart struct {
	busy    []bool   // a fence is being raised; by member
	done    chan int // members that are not busy any more
	running sync.WaitGroup
}

func newApart(members int) apart {
	return apart{busy: make([]bool, members), done: make(chan int, members)}
}

// closeApart raises the fences of members that lack a stamp which is overdue, each by itself. A stamp that this process holds is no reason to
// wait: it is on its way to a member that is away. It returns when it is to be called again; 0: it need not.
func (f *gapFencer) closeApart(ctx context.Context, now time.Time) (again time.Duration) {
	if !f.Stuck() || len(f.known) == 0 {
		return 0
	}
	if !f.wanted() {
		return unwanted
	}
	newest := f.known[len(f.known)-1].rev
	due := int64(0)
	for _, s := range f.known {
		if now.Sub(s.t) < f.Grace() {
			break
		}
		due = s.rev
	}
	for i, busy := range f.apart.busy {
		missing := f.cfg.Log.MissingOn(i)
		switch {
		case busy || missing > newest:
		case missing > due:
			again = MinGrace
		default:
			f.raiseApart(ctx, i, gap{f.epoch, missing, due})
		}
	}
	return again
}

// raiseApart raises the fence of one member, after a wait in which another process may do it.
func (f *gapFencer) raiseApart(ctx context.Context, i int, g gap) {
	f.apart.busy[i] = true
	wait, within := f.jitter.wait(), f.within()
	f.apart.running.Go(func() {
		defer func() { f.apart.done <- i }()
		if !pause(ctx, wait) || f.cfg.Log.MissingOn(i) > g.due {
			return
		}
		one := func(m int) bool { return m == i }
		fences, err := f.each(ctx, g, within, one, func(ctx context.Context, i int) (member.Fence, error) {
			r, err := f.cfg.Members[i].Raise(ctx, g.epoch, g.due)
			if err == nil && r.Raised && f.cfg.OnRaise != nil {
				f.cfg.OnRaise()
			}
			return r, err
		})
		switch {
		case errors.Is(err, errAway): // or it has no space, and refuses at once
			pause(ctx, answerWithin)
		case err != nil:
			pause(ctx, rest)
		case !f.reached(ctx, fences) || f.cfg.Log.MissingOn(i) <= g.due: // its stream stands still, or it has not begun: another raise would not help
			pause(ctx, answerWithin)
		}
	})
}

// soonest returns the shortest of some times, where 0 is none.
func soonest(times ...time.Duration) (least time.Duration) {
	for _, t := range times {
		if t > 0 && (least == 0 || t < least) {
			least = t
		}
	}
	return least
}
