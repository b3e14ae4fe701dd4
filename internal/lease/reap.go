package lease

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/observe/tracing"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// reapResult is this process's share of a reap.
type reapResult struct {
	rev int64 // revision of its last delete, or 0
	// settled has the members on which the lease has lost no key above rev, because this
	// process made the last delete.
	settled []int
	// keylessSince has the members on which the lease had no key when this process
	// marked it dead, with the highest stamp that had reached each by then.
	keylessSince map[int]int64
	removedAny   bool // it removed a record
}

// add adds the result of a later attempt, which other callers may share.
func (r *reapResult) add(later reapResult) {
	r.rev, r.removedAny = max(r.rev, later.rev), r.removedAny || later.removedAny
	r.settled = slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.settled, later.settled))))
	if r.keylessSince == nil {
		r.keylessSince = map[int]int64{}
	}
	maps.Copy(r.keylessSince, later.keylessSince)
}

// reapAndWait is like reap, but waits for unavailable members and for
// transactions that hold the lease. It fails if a member is full.
func (l *Lessor) reapAndWait(ctx context.Context, g grant) (all reapResult, err error) {
	for retry := (syncutil.Backoff{}); ; {
		r, err := l.reap(ctx, g)
		all.add(r)
		if fullErr, ok := errors.AsType[fullError](err); ok {
			return all, fullErr.error
		}
		held := errors.Is(err, errHeld)
		if !held && !errors.Is(err, wire.ErrUnavailable) {
			return all, err
		}
		if !retry.Wait(ctx) || !held && !l.awaitAllAvailable(ctx) {
			return all, fmt.Errorf("%w (last error: %s)", ctx.Err(), err.Error())
		}
	}
}

// reap removes the keys and records of a grant that has ended. It returns
// errAlive if the grant has not ended, errHeld if a transaction holds it, and
// wire.ErrUnavailable if it was reaped only on the members that are available and have
// space. Concurrent callers in this process share the work.
func (l *Lessor) reap(ctx context.Context, g grant) (reapResult, error) {
	type result struct {
		reapResult
		err error
	}
	done := make(chan result, 1)
	l.stopper.Spawn(func() { // the reap continues if its callers leave
		r, err, _ := l.reaps.Do(strconv.FormatInt(g.grant, 16), func() (any, error) {
			return l.reapWithRetry(tracing.Follow(l.stopper.Context(), ctx), g)
		})
		done <- result{r.(reapResult), err}
	})
	select {
	case r := <-done:
		return r.reapResult, r.err
	case <-ctx.Done(): // at the latest when the lessor stops
		return reapResult{}, ctx.Err()
	}
}

func (l *Lessor) reapWithRetry(ctx context.Context, g grant) (all reapResult, err error) {
	for retry := (syncutil.Backoff{}); ; {
		r, err := l.reapOnce(ctx, g)
		all.add(r)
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
			if err == nil && all.removedAny && l.cfg.OnReaped != nil {
				l.cfg.OnReaped()
			}
			return all, err
		}
	}
}

// reapOnce makes one attempt to reap a grant. It returns errMoved if work
// remains.
func (l *Lessor) reapOnce(ctx context.Context, g grant) (r reapResult, err error) {
	var unavailable error
	deferUnavailable := func(err error) error {
		if errors.Is(err, wire.ErrUnavailable) {
			unavailable, err = err, nil
		}
		return err
	}
	epoch, guard := l.cfg.Clock.EpochGuard()
	recs, err := l.readRecords(ctx, g.id, g.grant, nil)
	if err = deferUnavailable(err); err != nil {
		return r, err
	}
	known := slices.DeleteFunc(slices.Clone(recs), func(r *format.LeaseRecord) bool { return r == nil })
	if len(known) == 0 {
		return r, unavailable
	}
	if !slices.ContainsFunc(known, func(r *format.LeaseRecord) bool { return r.Dead }) {
		if err := l.checkEnded(ctx, guard, g); err != nil {
			return r, err
		}
	}
	r.keylessSince, err = l.markDead(ctx, epoch, g.id, recs)
	if err = deferUnavailable(err); err != nil {
		return r, err
	}
	dead := deadRecord(*known[0])
	deleted, err := l.deleteKeys(ctx, g.id, recs, dead, unavailable)
	r.add(deleted)
	if err = deferUnavailable(err); err != nil || unavailable != nil {
		return r, errors.Join(err, unavailable)
	}
	if deleted.rev > 0 { // Its stamp is above those of the keys that were already gone.
		r.settled = l.allMembers
	}
	r.removedAny, err = l.removeRecords(ctx, g.id, dead)
	return r, err
}

// checkEnded returns nil if the coordinator has no sentinel of the grant,
// errAlive if it has one, and errEpoch if the guard fails.
func (l *Lessor) checkEnded(ctx context.Context, guard []*pb.Compare, g grant) error {
	s, exists, err := l.sentinelIn(ctx, guard, g.id)
	if err == nil && exists && s.Grant == g.grant {
		err = errAlive
	}
	return err
}

// deleteKeys deletes the keys attached to a lease whose records in recs are all
// marked dead. skipped says why recs lacks a member, or is nil.
//
// A lease's keys must go at one revision. So deleteKeys leaves out a member only in
// an outage that lasts. After a shorter one, it returns errMoved and deletes nothing.
func (l *Lessor) deleteKeys(
	ctx context.Context, id int64, recs []*format.LeaseRecord, dead format.LeaseRecord, skipped error,
) (r reapResult, err error) {
	parts := make([][]Attached, len(recs))
	unavailable := l.forAvailable(ctx, nil, func(ctx context.Context, i int) error {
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
	if unavailable != nil && !errors.Is(unavailable, wire.ErrUnavailable) || len(keys) == 0 {
		return r, unavailable
	}
	if skipped = errors.Join(skipped, unavailable); skipped != nil && !l.outageLasts(skipped) {
		return r, errMoved
	}
	on := membersWithKeys(parts)
	err = l.whileAvailable(ctx, on, func(ctx context.Context) (err error) {
		r.rev, err = l.cfg.Delete(ctx, keys)
		return err
	})
	if r.rev > 0 {
		r.settled = on
	}
	if len(on) == 1 || !wire.IsFull(err) {
		return r, cmp.Or(err, unavailable)
	}
	revs := make([]int64, len(parts))
	err = l.forAvailable(ctx, nil, func(ctx context.Context, i int) (err error) {
		// A member is full, so delete on each member separately.
		if len(parts[i]) > 0 {
			revs[i], err = l.cfg.Delete(ctx, parts[i])
		}
		return err
	})
	return reapResult{rev: slices.Max(revs)}, cmp.Or(err, unavailable)
}

// membersWithKeys returns the indices of the parts that are not empty.
func membersWithKeys(parts [][]Attached) (members []int) {
	for i, keys := range parts {
		if len(keys) > 0 {
			members = append(members, i)
		}
	}
	return members
}
