package lease

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A coordinator that has lost its data gets its leases back in two steps. The
// sentinels come before the clock, because every process reaps a lease that lacks
// one. The timers take a request each, so they come after it, and writes do not
// wait for them. Until then, a lease cannot expire.

const (
	// sentinelGroup is the number of sentinels in a nested transaction of Restore,
	// and of those in a request. maxRestoreTxns limits its concurrent requests.
	sentinelGroup, maxRestoreTxns = 32, 4
	// maxRestoredTimers limits the timers that a process restores concurrently.
	maxRestoredTimers = 256
)

// Restore recreates the sentinels of all live leases, without timers, on a
// coordinator that has lost its data; see clock.Config.
func (l *Lessor) Restore(ctx context.Context, guard []*pb.Compare) error {
	live, err := l.liveRecords(ctx)
	if err != nil {
		return err
	}
	has, err := l.sentinelsIn(ctx, guard, allSentinels())
	if err != nil {
		return err
	}
	var puts []*pb.RequestOp
	var imported []format.LeaseRecord
	for _, id := range slices.Sorted(maps.Keys(live)) {
		switch s, ok := has[id]; {
		case !ok:
			key := sentinelKey(id)
			puts = append(puts, ifHolds([]*pb.Compare{request.Absent(key, nil)}, putOp(key, live[id].Encode(), 0))...)
		case s.Imported && s.timer != 0 && s.timer != s.Grant:
			imported = append(imported, s.LeaseRecord)
		}
	}
	if err := l.startOwnTimers(ctx, imported); err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxRestoreTxns)
	for part := range slices.Chunk(puts, sentinelGroup*sentinelGroup) {
		req := &pb.TxnRequest{Compare: guard}
		for group := range slices.Chunk(part, sentinelGroup) {
			req.Success = append(req.Success, request.Txn(&pb.TxnRequest{Success: group}))
		}
		g.Go(func() error {
			resp, err := l.coordinator(ctx, req)
			if err == nil && !resp.Succeeded {
				return errEpoch
			}
			return err
		})
	}
	return g.Wait()
}

// liveRecords reads the records of all members and returns those that no member
// has marked dead. If members have different grants of one id, none of them was
// acknowledged, so any will do.
func (l *Lessor) liveRecords(ctx context.Context) (map[int64]format.LeaseRecord, error) {
	pages := make([][]*mvccpb.KeyValue, len(l.cfg.Members))
	err := syncutil.FanOutAll(len(l.cfg.Members), func(i int) (err error) {
		pages[i], err = l.records(ctx, i)
		return err
	})
	if err != nil {
		return nil, err
	}
	live, dead := map[int64]format.LeaseRecord{}, map[int64]bool{}
	for _, kvs := range pages {
		for _, kv := range kvs {
			rec, err := format.ParseLease(kv.Value)
			if err != nil {
				return nil, err
			}
			if rec.Dead {
				dead[rec.Grant] = true
				continue
			}
			if _, ok := live[format.LeaseOf(kv.Key)]; !ok {
				live[format.LeaseOf(kv.Key)] = rec
			}
		}
	}
	for id, rec := range live {
		if dead[rec.Grant] {
			delete(live, id)
		}
	}
	return live, nil
}

// runRestorer restores the timers whenever the reaper finds a sentinel without one.
func (l *Lessor) runRestorer() {
	ctx := l.stopper.Context()
	for outage := new(syncutil.Outage); syncutil.Await(ctx, l.timerless) == nil; {
		// After a failure, the reaper finds the same sentinels again.
		if err := l.restoreTimers(ctx); err == nil {
			outage.End()
		} else if !l.retired() && outage.Begin() {
			l.cfg.Logger.Warn("failed to restore the timers of leases; retrying", zap.Error(err))
		}
	}
}

// restoreTimers gives every sentinel a timer, the shortest first. Equal ones come
// in random order, so that several processes share the work.
func (l *Lessor) restoreTimers(ctx context.Context) error {
	all, err := l.sentinels(ctx, allSentinels())
	if err != nil {
		return err
	}
	maps.DeleteFunc(all, func(_ int64, s sentinel) bool { return s.timer != 0 })
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxRestoredTimers)
	for _, id := range slices.SortedFunc(maps.Keys(all), func(a, b int64) int { return cmp.Compare(all[a].TTL, all[b].TTL) }) {
		g.Go(func() error { return l.restoreTimer(ctx, id) })
	}
	return g.Wait()
}

// retryExpired repeats a step whose timers expired before their sentinels were
// attached.
var retryExpired = syncutil.RetryPolicy{Retryable: func(err error) bool {
	return errors.Is(err, rpctypes.ErrGRPCLeaseNotFound) || errors.Is(err, errGone)
}}

// restoreTimer starts a lease's timer with its full TTL and attaches the sentinel,
// if that exists and has none. Any process may call it at any time.
func (l *Lessor) restoreTimer(ctx context.Context, id int64) error {
	return retryExpired.Do(ctx, func(ctx context.Context) error {
		return l.inEpoch(ctx, func(_ int64, guard []*pb.Compare) error { return l.restoreTimerIn(ctx, guard, id) })
	})
}

func (l *Lessor) restoreTimerIn(ctx context.Context, guard []*pb.Compare, id int64) error {
	key := sentinelKey(id)
	s, exists, err := l.sentinelIn(ctx, guard, id)
	if !exists || s.timer != 0 {
		return err
	}
	if _, err := l.startTimer(ctx, s.Grant, s.TTL); err != nil {
		return err
	}
	resp, err := l.sendBatched(ctx, l.serving.coordinator, &pb.TxnRequest{
		Compare: append([]*pb.Compare{request.ValueIs(key, s.Encode())}, guard...),
		Success: []*pb.RequestOp{putOp(key, s.Encode(), s.Grant)},
		Failure: ifHolds(guard),
	})
	if err != nil || resp.Succeeded {
		return err
	}
	if _, err := nestedResponse(resp); err != nil {
		return err
	}
	// Another process has restored the timer, and the lease has ended since. A
	// keep-alive must not find the timer that was just started.
	_, err = l.stopTimer(ctx, s.Grant)
	return err
}
