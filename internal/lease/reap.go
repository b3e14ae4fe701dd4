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

// reaped is what a process did of a reap.
type reaped struct {
	rev    int64 // of the last of its deletes, or 0
	buried bool  // it has removed a record
}

// reapWhole is reap, and waits for members that are away and for transactions that hold the lease. A member without space it does not wait for.
func (l *Lessor) reapWhole(ctx context.Context, g grant) (all reaped, err error) {
	for retry := (syncutil.Backoff{}); ; {
		r, err := l.reap(ctx, g)
		all.rev, all.buried = max(all.rev, r.rev), all.buried || r.buried
		if refused, ok := errors.AsType[full](err); ok {
			return all, refused.error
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

// reap brings a grant that has died to its end, and returns when nothing of it is left. errAlive: it has not died; errHeld: a
// transaction holds it; wire.ErrAway: it is at its end on the members that answer and have space. Callers in this process share the work, which
// goes on when they leave.
func (l *Lessor) reap(ctx context.Context, g grant) (reaped, error) {
	type result struct {
		reaped
		err error
	}
	done := make(chan result, 1)
	l.life.Spawn(func() { // it goes on when its callers have left
		r, err, _ := l.dying.Do(strconv.FormatInt(g.grant, 16), func() (any, error) { return l.reapAlone(tracing.Follow(l.life.Context(), ctx), g) })
		done <- result{r.(reaped), err}
	})
	select {
	case r := <-done:
		return r.reaped, r.err
	case <-ctx.Done(): // at the latest with the lessor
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

// reapOnce makes one attempt. errMoved: there is more to do.
func (l *Lessor) reapOnce(ctx context.Context, g grant) (r reaped, err error) {
	var away error
	but := func(err error) error {
		if errors.Is(err, wire.ErrAway) {
			away, err = err, nil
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
		return r, away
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
	if err = but(err); err != nil || away != nil {
		return r, errors.Join(err, away)
	}
	r.buried, err = l.bury(ctx, g.id, dead)
	return r, err
}

// hasDied returns nil if the coordinator, in the epoch in which the compares hold, has no sentinel of the grant.
func (l *Lessor) hasDied(ctx context.Context, holds []*pb.Compare, g grant) error {
	s, there, err := l.sentinelIn(ctx, holds, g.id)
	if err == nil && there && s.Grant == g.grant {
		err = errAlive
	}
	return err
}

// empty deletes the keys that are attached to a lease that is dead on all members that have a record of it. It returns the last
// revision of that, or 0.
func (l *Lessor) empty(ctx context.Context, id int64, recs []*format.LeaseRecord, dead format.LeaseRecord) (int64, error) {
	parts := make([][]Attached, len(recs))
	away := l.answering(ctx, nil, func(ctx context.Context, i int) error {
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
	if away != nil && !errors.Is(away, wire.ErrAway) || len(keys) == 0 {
		return 0, away
	}
	var rev int64
	on := holders(parts)
	err := l.whileThere(ctx, on, func(ctx context.Context) (err error) {
		rev, err = l.cfg.Delete(ctx, keys)
		return err
	})
	if len(on) == 1 || !wire.Full(err) {
		return rev, cmp.Or(err, away)
	}
	revs := make([]int64, len(parts))
	err = l.answering(ctx, nil, func(ctx context.Context, i int) (err error) { // each by itself: one has no space
		if len(parts[i]) > 0 {
			revs[i], err = l.cfg.Delete(ctx, parts[i])
		}
		return err
	})
	return max(rev, slices.Max(revs)), cmp.Or(err, away)
}

// holders are the members that have some of the keys.
func holders(parts [][]Attached) (members []int) {
	for i, keys := range parts {
		if len(keys) > 0 {
			members = append(members, i)
		}
	}
	return members
}
