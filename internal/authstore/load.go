package authstore

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync/atomic"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Load returns a state that is at least as new as every change that was
// acknowledged before the call, and as every earlier result of s. The value is
// nil unless its generation is above known, and must not be modified. Generation
// 0 means that nothing was ever stored.
//
// Load needs any one member, and waits for one until ctx ends. Concurrent calls
// share their reads.
func (s *Store) Load(ctx context.Context, known int64) (generation int64, value []byte, err error) {
	// A shared read has its own timeout, which must not fail its callers.
	again := syncutil.RetryPolicy{Retryable: func(err error) bool { return !s.cfg.Stopper.Stopped() && wire.IsTransient(err) }}
	err = again.Do(ctx, func(ctx context.Context) error {
		failed, err := s.loads.Do(ctx, struct{}{})
		if s.cfg.Stopper.Stopped() {
			return s.cfg.Stopper.Cause()
		}
		if err != nil {
			return err
		}
		return failed
	})
	if err != nil {
		return 0, nil, err
	}
	a := s.newest.Load()
	if a.Generation <= known {
		return a.Generation, nil, nil
	}
	return a.Generation, a.State, nil
}

// newLoads returns a Batcher whose requests refresh s.newest. Their failure is
// their response, or the Batcher would repeat them for each call.
func (s *Store) newLoads() *syncutil.Batcher[struct{}, error] {
	return syncutil.NewBatcher(syncutil.BatcherConfig[struct{}, error]{
		Stopper: s.cfg.Stopper, Timeout: attemptTimeout, MaxInFlight: 2, MaxCalls: math.MaxInt32,
		SendOne: func(ctx context.Context, _ struct{}) (failed, err error) { return s.run(ctx, s.refresh), nil },
		SendBatch: func(ctx context.Context, calls []struct{}) ([]error, error) {
			return slices.Repeat([]error{s.run(ctx, s.refresh)}, len(calls)), nil
		},
	})
}

// refresh raises s.newest to the state of any one member. It asks the next member
// when one fails or is slow.
func (s *Store) refresh(ctx context.Context, v View) (err error) {
	order := v.byAvailability(int(s.fastest.Load()))
	var asked atomic.Int64
	read := wire.HedgedRequest[int]{
		Timer:       &s.latency,
		IsTransient: func(err error) bool { return !errors.Is(err, member.ErrFrozen) },
		Send: func(ctx context.Context) (int, error) {
			i := order[int(asked.Add(1)-1)%len(order)]
			return i, s.refreshFrom(ctx, v, i)
		},
	}
	for {
		i, failed := read.Do(ctx)
		switch {
		case failed == nil:
			s.fastest.Store(int64(i))
			return nil
		case errors.Is(failed, member.ErrFrozen):
			return failed
		case err == nil || !wire.IsTransient(err): // It is worth waiting if any member may recover.
			err = failed
		}
		if ctx.Err() != nil || int(asked.Load()) >= len(order) {
			return err
		}
	}
}

// byAvailability returns the indexes of the members from first on, with those
// that are down at the end.
func (v View) byAvailability(first int) []int {
	var up, down []int
	for n := range v.Members {
		if i := (first + n) % len(v.Members); v.Members[i].Up() {
			up = append(up, i)
		} else {
			down = append(down, i)
		}
	}
	return append(up, down...)
}

// refreshFrom raises s.newest to a member's state. It transfers the value only if
// that is newer.
func (s *Store) refreshFrom(ctx context.Context, v View, i int) error {
	a, err := v.read(ctx, i, false)
	if err != nil || a.Generation <= s.newest.Load().Generation {
		return err
	}
	if a, err = v.read(ctx, i, true); err == nil {
		s.remember(a)
	}
	return err
}

func (s *Store) remember(a format.Auth) {
	for {
		if was := s.newest.Load(); was.Generation >= a.Generation || s.newest.CompareAndSwap(was, &a) {
			return
		}
	}
}
