package authstore

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// ErrPaused accompanies the error of a Load whose context has ended while it waited
// for a change of the topology. So that error is no sign of unavailable members.
var ErrPaused = errors.New("metaetcd: the topology is changing")

// Load returns a state that is at least as new as every change that was
// acknowledged before the call, and as every earlier result of s. The value is
// nil unless its generation is above known, and must not be modified. Generation
// 0 means that nothing was ever stored.
//
// Load needs any one member, and the coordinator too if that member is full. It
// waits for them until ctx ends. Concurrent calls share their reads.
func (s *Store) Load(ctx context.Context, known int64) (generation int64, value []byte, err error) {
	began, refusals := s.cfg.Now(), s.refusals.Load()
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
		if ctx.Err() != nil && (began.Superseded() || s.refusals.Load() > refusals) {
			err = fmt.Errorf("%w: %w", ErrPaused, err)
		}
		return 0, nil, err
	}
	generation, value = s.newerThan(known)
	return generation, value, nil
}

// newerThan returns the newest generation, and its value if it is above known.
func (s *Store) newerThan(known int64) (generation int64, value []byte) {
	a := s.newest.Load()
	if a.Generation <= known {
		return a.Generation, nil
	}
	return a.Generation, a.State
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

// copyPatience is how long a read that has a member's state waits for the copy,
// before it asks whether the member is full.
const copyPatience = 40 * time.Millisecond

// refresh raises s.newest to the state of any one member, and to the copy unless
// that member has space. A full member may lack acknowledged changes.
func (s *Store) refresh(ctx context.Context, v View) error {
	copied, succeed := context.WithCancel(context.WithoutCancel(ctx))
	defer succeed()
	s.cfg.Stopper.Spawn(func() { //nolint:contextcheck // a late response still counts for later calls
		ctx, cancel := context.WithTimeout(s.cfg.Stopper.Context(), attemptTimeout)
		defer cancel()
		if s.refreshFromCopy(ctx) == nil {
			succeed()
		}
	})
	from, err := s.refreshFromAny(ctx, v)
	if err != nil {
		return err
	}
	if err := v.awaitCopy(ctx, copied, from.member); err != nil {
		return err
	}
	s.informed.Store(true)
	if s.newest.Load().Generation > from.generation {
		s.settleLater() //nolint:contextcheck // it outlives the call
	}
	return nil
}

// awaitCopy waits until copied ends, or member i is known to have space.
func (v View) awaitCopy(ctx, copied context.Context, i int) error {
	ctx, cancel := syncutil.Join(ctx, copied)
	defer cancel()
	err := syncutil.Pause(ctx, copyPatience)
	if err == nil {
		err = v.probeMember(ctx, i, format.Auth{})
	}
	if wire.IsFull(err) {
		<-ctx.Done()
		err = fmt.Errorf("metaetcd: member %s is full, and the coordinator does not respond; %s: %w",
			v.Members[i].Name, runbook.Reclaim, ctx.Err())
	}
	select {
	case <-copied.Done():
		return nil
	default:
		return err
	}
}

// origin is the member that has served a read, and the generation that it has.
type origin struct {
	member     int
	generation int64
	frozen     bool // it has refused instead, as the others would
}

// refreshFromAny raises s.newest to the state of any one member. It asks the next
// member when one fails or is slow.
func (s *Store) refreshFromAny(ctx context.Context, v View) (origin, error) {
	order := v.byAvailability(int(s.fastest.Load()))
	from, failures := syncutil.Quickest(ctx, len(order), func(ctx context.Context, n int) (origin, error) {
		generation, err := s.refreshFrom(ctx, v, order[n])
		if errors.Is(err, member.ErrFrozen) {
			return origin{frozen: true}, nil
		}
		return origin{member: order[n], generation: generation}, err
	})
	switch {
	case len(failures) > 0: // It is worth waiting if any member may recover.
		return from, failures[max(slices.IndexFunc(failures, wire.IsTransient), 0)]
	case from.frozen:
		s.refusals.Add(1)
		return from, member.ErrFrozen
	}
	s.fastest.Store(int64(from.member))
	return from, nil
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

// refreshFrom raises s.newest to a member's state, and returns its generation. It
// transfers the value only if that is newer.
func (s *Store) refreshFrom(ctx context.Context, v View, i int) (generation int64, err error) {
	a, err := v.read(ctx, i, false)
	if err == nil && a.Generation > s.newest.Load().Generation {
		if a, err = v.read(ctx, i, true); err == nil {
			s.remember(a)
		}
	}
	return a.Generation, err
}

func (s *Store) remember(a format.Auth) {
	for {
		if was := s.newest.Load(); was.Generation >= a.Generation || s.newest.CompareAndSwap(was, &a) {
			return
		}
	}
}
