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

// fullError wraps the rejection by a member that is out of space. It matches
// wire.ErrAway, because lease work on that member is deferred as if it were
// unavailable.
type full struct{ error }

func (full) Is(target error) bool { return target == wire.ErrAway }

func (f full) Unwrap() error { return f.error }

// forAvailable runs f for all members concurrently. It skips members that are
// unavailable or full, unless they are in needed, and then returns
// wire.ErrAway. It retries until at least one member responds, and fails if all
// that respond are full.
func (l *Lessor) answering(ctx context.Context, needed []int, f func(ctx context.Context, member int) error) error {
	for retry := (syncutil.Backoff{}); ; {
		var answered atomic.Bool
		left := make([]error, len(l.cfg.Members)) // why each member was skipped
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
		if fullErr, ok := errors.AsType[full](errors.Join(left...)); ok {
			return fullErr.error
		}
		if !retry.Wait(ctx) {
			return err
		}
	}
}

// awaitAllAvailable waits until all members are available. It returns false if
// ctx ends first.
func (l *Lessor) allThere(ctx context.Context) bool {
	for retry := (syncutil.Backoff{}); slices.ContainsFunc(l.cfg.Members, Member.away); {
		if !retry.Wait(ctx) {
			return false
		}
	}
	return true
}

func (m Member) away() bool { return m.There != nil && m.There().Err() != nil }

// whileAvailable runs f. If one of the members becomes unavailable, it cancels
// f and returns wire.ErrAway.
func (l *Lessor) whileThere(ctx context.Context, members []int, f func(ctx context.Context) error) error {
	var available []context.Context
	for _, i := range members {
		if m := l.cfg.Members[i]; m.There != nil {
			available = append(available, m.There())
		}
	}
	ctx, done := syncutil.Until(ctx, available...)
	return done(f(ctx))
}
