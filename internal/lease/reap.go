package lease

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/tracing"
)

// reapResult is this process's share of a reap.
type reaped struct {
	rev    int64 // revision of its last delete, or 0
	buried bool  // it removed a record
}

// reapAndWait is like reap, but waits for unavailable members and for
// transactions that hold the lease. It fails if a member is full.
func (l *Lessor) reapWhole(ctx context.Context, g grant) (all reaped, err error) {
	for retry := (syncutil.Backoff{}); ; {
		r, err := l.reap(ctx, g)
		all.rev, all.buried = max(all.rev, r.rev), all.buried || r.buried
		if fullErr, ok := errors.AsType[full](err); ok {
			return all, fullErr.error
		}
		held := errors.Is(err, errHeld)
		if !held && !errors.Is(err, wire.ErrAway) {
			return all, err
		}
		if !retry.Wait(ctx) || !held && !l.allThere(ctx) {
			return all, fmt.Errorf("%w (last error: %s)", ctx.Err(), err.Error())
		}
	}
}

// reap removes the keys and records of a grant that has ended. It returns
// errAlive if the grant has not ended, errHeld if a transaction holds it, and
// wire.ErrAway if it was reaped only on the members that are available and have
// space. Concurrent callers in this process share the work.
func (l *Lessor) reap(ctx context.Context, g grant) (reaped, error) {
	type result struct {
		reaped
		err error
	}
	done := make(chan result, 1)
	l.life.Spawn(func() { // the reap continues if its callers leave
		r, err, _ := l.dying.Do(strconv.FormatInt(g.grant, 16), func() (any, error) { return l.reapAlone(tracing.Follow(l.life.Context(), ctx), g) })
		done <- result{r.(reaped), err}
	})
	select {
	case r := <-done:
		return r.reaped, r.err
	case <-ctx.Done(): // at the latest when the lessor stops
		return reaped{}, ctx.Err()
	}
}

func (l *Lessor) reapAlone(ctx context.Context, g grant) (all reaped, err error) {
	for retry := (syncutil.Backoff{}); ; {
		r, err := l.reapOnce(ctx, g)
		all.rev, all.buried = max(all.rev, r.rev), all.buried || r.buried
		switch {
		case errors.Is(err, errEpoch):
			if err := l.sync(ctx); err != nil {
				return all, err
			}
		case errors.Is(err, errMoved):
			if !retry.Wait(ctx) {
				return all, ctx.Err()
			}
		default:
			if err == nil && all.buried && l.cfg.OnReaped != nil {
				l.cfg.OnReaped()
			}
			return all, err
		}
	}
}

// reapOnce makes one attempt to reap a grant. It returns errMoved if work
// remains.
func (l *Lessor) reapOnce(ctx context.Context, g grant) (r reaped, err error) {
	var unavailable error
	but := func(err error) error {
		if errors.Is(err, wire.ErrAway) {
			unavailable, err = err, nil
		}
		return err
	}
	epoch, holds := l.cfg.Clock.Present()
	recs, err := l.look(ctx, g.id, g.grant, nil)
	if err = but(err); err != nil {
		return r, err
	}
	known := slices.DeleteFunc(slices.Clone(recs), func(r *format.LeaseRecord) bool { return r == nil })
	if len(known) == 0 {
		return r, unavailable
	}
	if !slices.ContainsFunc(known, func(r *format.LeaseRecord) bool { return r.Dead }) {
		if err := l.hasDied(ctx, holds, g); err != nil {
			return r, err
		}
	}
	if err := but(l.kill(ctx, epoch, g.id, recs)); err != nil {
		return r, err
	}
	dead := *known[0]
	dead.Dead = true
	r.rev, err = l.empty(ctx, g.id, recs, dead)
	if err = but(err); err != nil || unavailable != nil {
		return r, errors.Join(err, unavailable)
	}
	r.buried, err = l.bury(ctx, g.id, dead)
	return r, err
}

// checkEnded returns nil if the coordinator has no sentinel of the grant,
// errAlive if it has one, and errEpoch if the guard fails.
func (l *Lessor) hasDied(ctx context.Context, holds []*pb.Compare, g grant) error {
	s, exists, err := l.sentinelIn(ctx, holds, g.id)
	if err == nil && exists && s.Grant == g.grant {
		err = errAlive
	}
	return err
}

// deleteKeys deletes the keys attached to a lease whose records in recs are all
// marked dead. It returns the revision of the last delete, or 0.
func (l *Lessor) empty(ctx context.Context, id int64, recs []*format.LeaseRecord, dead format.LeaseRecord) (int64, error) {
	parts := make([][]Attached, len(recs))
	unavailable := l.answering(ctx, nil, func(ctx context.Context, i int) error {
		if recs[i] == nil {
			return nil
		}
		keys, stale, err := l.attached(ctx, i, id, &dead)
		if err != nil {
			return err
		}
		parts[i] = keys
		return l.drop(ctx, i, id, dead, stale)
	})
	keys := slices.Concat(parts...)
	if unavailable != nil && !errors.Is(unavailable, wire.ErrAway) || len(keys) == 0 {
		return 0, unavailable
	}
	var rev int64
	on := holders(parts)
	err := l.whileThere(ctx, on, func(ctx context.Context) (err error) {
		rev, err = l.cfg.Delete(ctx, keys)
		return err
	})
	if len(on) == 1 || !wire.Full(err) {
		return rev, cmp.Or(err, unavailable)
	}
	revs := make([]int64, len(parts))
	err = l.answering(ctx, nil, func(ctx context.Context, i int) (err error) {
		// A member is full, so delete on each member separately.
		if len(parts[i]) > 0 {
			revs[i], err = l.cfg.Delete(ctx, parts[i])
		}
		return err
	})
	return max(rev, slices.Max(revs)), cmp.Or(err, unavailable)
}

// membersWithKeys returns the indices of the parts that are not empty.
func holders(parts [][]Attached) (members []int) {
	for i, keys := range parts {
		if len(keys) > 0 {
			members = append(members, i)
		}
	}
	return members
}
