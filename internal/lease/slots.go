package lease

import (
	"context"
	"errors"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file limits a process's background reaps. Each takes about six round trips,
// and etcd ends up to 1,000 leases a second, so only hundreds of concurrent reaps
// keep up with a burst. But a reap holds all its lease's keys in memory. So most
// slots are only for leases with few keys, such as the leases of locks.

const (
	// maxConcurrentReaps is the number of slots for leases of any size.
	maxConcurrentReaps = 32
	// maxSmallReaps is the number of further slots for small leases.
	maxSmallReaps = 1024
	// maxSmallReapCalls lowers that number in a large meta cluster, because each
	// reap calls all members at once.
	maxSmallReapCalls = 8192
	// smallLeaseKeys is the most keys of a small lease.
	smallLeaseKeys = 8
)

type reapSlots struct{ anySize, small *semaphore.Weighted }

func newReapSlots(members int) reapSlots {
	return reapSlots{
		anySize: semaphore.NewWeighted(maxConcurrentReaps),
		small:   semaphore.NewWeighted(int64(min(maxSmallReaps, maxSmallReapCalls/max(members, 1)))),
	}
}

// acquireSlot waits for a slot to reap a lease, and returns the semaphore that the
// caller must release. It fails only if ctx ends.
//
// last is the error of the previous attempt. Reaps that a full member has refused
// are retried until it has space, and would flood the others from the small slots.
func (l *Lessor) acquireSlot(ctx context.Context, id int64, last error) (*semaphore.Weighted, error) {
	if wire.IsFull(last) {
		return l.slots.anySize, l.slots.anySize.Acquire(ctx, 1)
	}
	if l.slots.anySize.TryAcquire(1) {
		return l.slots.anySize, nil
	}
	if err := l.slots.small.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	if l.isSmall(ctx, id) {
		return l.slots.small, nil
	}
	l.slots.small.Release(1)
	return l.slots.anySize, l.slots.anySize.Acquire(ctx, 1)
}

// isSmall reports whether a lease is known to have few keys. Like a reap, it leaves out
// a member only in an outage that lasts.
func (l *Lessor) isSmall(ctx context.Context, id int64) bool {
	for retry := (syncutil.Backoff{}); ; {
		keys, err := l.countKeys(ctx, id)
		skipped := errors.Is(err, wire.ErrUnavailable)
		if err == nil || (skipped && l.outageLasts(err)) {
			return keys <= smallLeaseKeys
		}
		if !skipped || !retry.Wait(ctx) {
			return false
		}
	}
}

// countKeys counts a lease's entries on the available members.
func (l *Lessor) countKeys(ctx context.Context, id int64) (int64, error) {
	var keys atomic.Int64
	err := l.forAvailable(ctx, nil, func(ctx context.Context, i int) error {
		resp, err := l.sendBatched(ctx, l.reaping.reads[i], request.Only(countOp(format.AttachedRange(id))))
		if err == nil {
			keys.Add(resp.Responses[0].GetResponseRange().GetCount())
		}
		return err
	})
	return keys.Load(), err
}
