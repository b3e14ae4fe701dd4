package lease

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// fullError wraps the rejection by a member that is out of space. It matches
// wire.ErrUnavailable, because lease work on that member is deferred as if it were
// unavailable.
type fullError struct{ error }

func (fullError) Is(target error) bool { return target == wire.ErrUnavailable }

func (f fullError) Unwrap() error { return f.error }

// forAvailable runs f for all members concurrently. It skips members that are
// unavailable or full, unless they are in needed, and then returns
// wire.ErrUnavailable. It retries until at least one member responds, and fails if all
// that respond are full.
func (l *Lessor) forAvailable(ctx context.Context, needed []int, f func(ctx context.Context, member int) error) error {
	for retry := (syncutil.Backoff{}); ; {
		var responded atomic.Bool
		left := make([]error, len(l.cfg.Members)) // why each member was skipped
		err := syncutil.FanOutAll(len(l.cfg.Members), func(i int) (err error) {
			if slices.Contains(needed, i) {
				err = f(ctx, i)
			} else {
				err = l.whileAvailable(ctx, []int{i}, func(ctx context.Context) error { return f(ctx, i) })
				if wire.IsFull(err) {
					err = fullError{err}
				}
			}
			if errors.Is(err, wire.ErrUnavailable) {
				left[i] = err
				return nil
			}
			responded.Store(true)
			return err
		})
		if err == nil {
			err = cmp.Or(left...)
		}
		if responded.Load() {
			return err
		}
		if fullErr, ok := errors.AsType[fullError](errors.Join(left...)); ok {
			return fullErr.error
		}
		if !retry.Wait(ctx) {
			return err
		}
	}
}

// outageLasts reports whether it is useless to wait for the members that an
// attempt has skipped: one is full, or has been unavailable for longer than it takes
// to reopen a stream or to elect a leader.
func (l *Lessor) outageLasts(skipped error) bool {
	return errors.As(skipped, new(fullError)) || slices.ContainsFunc(l.cfg.Members, (*member.Member).NoLeader)
}

// awaitAllAvailable waits until all members are available. It returns false if
// ctx ends first.
func (l *Lessor) awaitAllAvailable(ctx context.Context) bool {
	down := func(m *member.Member) bool { return !m.Up() }
	for retry := (syncutil.Backoff{}); slices.ContainsFunc(l.cfg.Members, down); {
		if !retry.Wait(ctx) {
			return false
		}
	}
	return true
}

// whileAvailable runs f. If one of the members becomes unavailable, it cancels
// f and returns wire.ErrUnavailable.
func (l *Lessor) whileAvailable(ctx context.Context, members []int, f func(ctx context.Context) error) error {
	var available []context.Context
	for _, i := range members {
		available = append(available, l.cfg.Members[i].UpContext())
	}
	ctx, done := syncutil.Until(ctx, available...)
	return done(f(ctx))
}
