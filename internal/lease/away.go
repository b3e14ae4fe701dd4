package lease

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// full is the refusal of a member that has no space. What it has to do with a lease waits until there is some, as if it were away: wire.ErrAway.
type full struct{ error }

func (full) Is(target error) bool { return target == wire.ErrAway }

func (f full) Unwrap() error { return f.error }

// answering runs f for all members at once and returns when all are done. Those that are away, or full, it does not wait for, unless they are
// needed: wire.ErrAway. It waits until at least one has answered, and fails if those that do are full.
func (l *Lessor) answering(ctx context.Context, needed []int, f func(ctx context.Context, member int) error) error {
	for retry := (syncutil.Backoff{}); ; {
		var answered atomic.Bool
		left := make([]error, len(l.cfg.Members)) // why members were left out
		err := syncutil.FanOutAll(len(l.cfg.Members), func(i int) (err error) {
			if slices.Contains(needed, i) {
				err = f(ctx, i)
			} else {
				err = l.whileThere(ctx, []int{i}, func(ctx context.Context) error { return f(ctx, i) })
				if wire.Full(err) {
					err = full{err}
				}
			}
			if errors.Is(err, wire.ErrAway) {
				left[i] = err
				return nil
			}
			answered.Store(true)
			return err
		})
		if err == nil {
			err = cmp.Or(left...)
		}
		if answered.Load() {
			return err
		}
		if refused, ok := errors.AsType[full](errors.Join(left...)); ok {
			return refused.error
		}
		if !retry.Wait(ctx) {
			return err
		}
	}
}

// allThere waits until no member is away. False: ctx has ended.
func (l *Lessor) allThere(ctx context.Context) bool {
	for retry := (syncutil.Backoff{}); slices.ContainsFunc(l.cfg.Members, Member.away); {
		if !retry.Wait(ctx) {
			return false
		}
	}
	return true
}

func (m Member) away() bool { return m.There != nil && m.There().Err() != nil }

// whileThere runs f, which is given up when one of the members turns out to be away: wire.ErrAway.
func (l *Lessor) whileThere(ctx context.Context, members []int, f func(ctx context.Context) error) error {
	var there []context.Context
	for _, i := range members {
		if m := l.cfg.Members[i]; m.There != nil {
			there = append(there, m.There())
		}
	}
	ctx, done := syncutil.Until(ctx, there...)
	return done(f(ctx))
}
