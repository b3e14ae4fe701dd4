package lease

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// reapDelay is how long a process waits before it reaps a lease whose
	// sentinel is gone; jitter adds up to as much again. By then the revoking
	// process, or the quickest one, has marked the lease dead. Marking takes
	// three round trips. If it takes longer than this under load, all processes
	// reap the same lease and their deletes conflict.
	reapDelay = 100 * time.Millisecond
	// yieldDelay is how long a process leaves a lease to another process that
	// is reaping it.
	yieldDelay = time.Second
	// reconcileInterval is how often all records are compared with the
	// sentinels, to catch ended leases that the watch missed.
	reconcileInterval = 10 * time.Second
	// newRecordDelay is how soon a new live record is compared with its
	// sentinel. It may be a late write of a grant that was already reaped.
	newRecordDelay = 200 * time.Millisecond
	// reapRetryDelay is the pause after a failed reap or watch.
	reapRetryDelay = time.Second
	// reconnectDelay is the pause before a broken watch is opened again.
	reconnectDelay = 100 * time.Millisecond
)

// runReaper watches the sentinels and reaps the leases whose sentinel is gone.
func (l *Lessor) runReaper() {
	for !l.stopper.Stopped() {
		switch err := l.watchSentinels(l.stopper.Context()); {
		case err == nil, l.stopper.Stopped():
		case errors.Is(err, clock.ErrClosed):
			return // The engine is superseded, and only renews leases. The next one reaps.
		case wire.IsStreamBroken(err):
			_ = syncutil.Pause(l.stopper.Context(), reconnectDelay)
		default:
			if l.watchOutage.Begin() {
				l.cfg.Logger.Warn("failed to watch the coordinator's leases; retrying", zap.Error(err))
			}
			_ = syncutil.Pause(l.stopper.Context(), reapRetryDelay)
		}
	}
}

// watchSentinels follows one watch on the coordinator until the watch or the
// epoch ends. A new incarnation of the coordinator has different revisions.
func (l *Lessor) watchSentinels(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	changed, responses := l.cfg.Clock.EpochChanged(), make(chan *pb.WatchResponse)
	var receiving sync.WaitGroup
	defer receiving.Wait()
	defer cancel(nil)
	receiving.Go(func() { cancel(l.receiveDeletes(ctx, responses)) })
	again := time.NewTimer(reconcileInterval)
	defer again.Stop()
	soon, news := time.NewTimer(newRecordDelay), l.cache.appearedSignal
	soon.Stop()
	defer soon.Stop()
	for {
		select {
		case resp := <-responses:
			if resp.Created {
				again.Reset(0) // catch up on earlier deletes
				if l.watchOutage.End() {
					l.cfg.Logger.Info("the coordinator's leases are watched again")
				}
			}
			for _, ev := range resp.Events {
				if rec, ok := l.cache.Live(sentinelOf(ev.Kv.Key)); ok {
					l.schedule(grant{sentinelOf(ev.Kv.Key), rec.Grant}) //nolint:contextcheck // the reap outlives the call
				}
			}
		case <-again.C:
			if err := l.reconcile(ctx); err != nil {
				return cmp.Or(context.Cause(ctx), err)
			}
			l.renew.prune()
			l.ended.prune()
			again.Reset(reconcileInterval)
		case <-news:
			news = nil // ignore further signals until the timer fires
			soon.Reset(newRecordDelay)
		case <-soon.C:
			news = l.cache.appearedSignal
			if err := l.checkGrants(ctx, l.cache.takeAppeared()); err != nil {
				return cmp.Or(context.Cause(ctx), err)
			}
		case <-changed:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// receiveDeletes watches the deletes of sentinels, and passes the responses on
// until the stream fails.
func (l *Lessor) receiveDeletes(ctx context.Context, responses chan<- *pb.WatchResponse) error {
	stream, err := l.cfg.Watch.Watch(clientv3.WithRequireLeader(ctx))
	if err != nil {
		return err
	}
	create := &pb.WatchCreateRequest{
		Key:      []byte(sentinelPrefix),
		RangeEnd: []byte(sentinelEnd),
		Filters:  []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT},
	}
	// If Send fails, Recv returns the reason.
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		if resp.Canceled {
			return fmt.Errorf("the watch was canceled: %s", cmp.Or(resp.CancelReason, "compacted"))
		}
		select {
		case responses <- resp:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// reconcile checks every grant that has a record.
func (l *Lessor) reconcile(ctx context.Context) error {
	return l.scheduleEnded(ctx, l.cache.all(), allSentinels())
}

// checkGrants checks the given grants.
func (l *Lessor) checkGrants(ctx context.Context, grants []grant) error {
	for part := range slices.Chunk(grants, l.cfg.MaxTxnOps) {
		var reads []*pb.RequestOp
		for _, g := range part {
			reads = append(reads, getOp(sentinelKey(g.id), nil))
		}
		if err := l.scheduleEnded(ctx, part, reads...); err != nil {
			return err
		}
	}
	return nil
}

// scheduleEnded schedules a reap for each of the grants that has no sentinel,
// confirms the records of the others, and has missing timers restored. The
// sentinels must be read after the records were seen, because a grant writes its
// sentinel first.
func (l *Lessor) scheduleEnded(ctx context.Context, grants []grant, reads ...*pb.RequestOp) error {
	reached := l.cache.revisions()
	sentinels, err := l.sentinels(ctx, reads...)
	if err != nil {
		return err
	}
	for _, g := range grants {
		if sentinels[g.id].Grant != g.grant {
			l.schedule(g) //nolint:contextcheck // the reap outlives the call
			continue
		}
		for member, rev := range reached {
			l.cache.confirm(member, g, rev)
		}
	}
	for _, s := range sentinels {
		if s.timer == 0 {
			syncutil.Wake(l.timerless)
			break
		}
	}
	return nil
}

// schedule ensures that this process or another reaps a grant that appears to
// have ended.
func (l *Lessor) schedule(g grant) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := l.scheduled[g]; ok {
		return
	}
	spawned := l.stopper.Spawn(func() {
		l.ensureReaped(g)
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.scheduled, g)
	})
	if spawned {
		l.scheduled[g] = struct{}{}
	}
}

// ensureReaped returns when a grant is gone or turns out to be alive. It reaps
// the grant after giving other processes a chance. A dead record acts as the
// election: it shows that another process has begun.
func (l *Lessor) ensureReaped(g grant) {
	end := l.ended.note(g)
	yielded, held := end.reaping.Load(), syncutil.Backoff{}
	var last error
	for wait := time.Until(end.reapAt); syncutil.Pause(l.stopper.Context(), wait) == nil; {
		present, dead := l.cache.state(g)
		if !present {
			l.ended.forget(g)
			return
		}
		if dead && !yielded {
			yielded, wait = true, time.Until(end.takeOverAt)
			continue
		}
		slot, err := l.acquireSlot(l.stopper.Context(), g.id, last)
		if err != nil {
			return
		}
		if present, dead = l.cache.state(g); !present || (dead && !yielded) { // Another process was quicker.
			slot.Release(1)
			yielded, wait = true, yieldDelay
			continue
		}
		end.reaping.Store(true)
		_, err = l.reap(l.stopper.Context(), g)
		slot.Release(1)
		last = err
		if err == nil || errors.Is(err, errAlive) {
			l.ended.forget(g)
			if l.reapOutage.End() {
				l.cfg.Logger.Info("leases are reaped again")
			}
			return
		}
		if errors.Is(err, errHeld) && held.Wait(l.stopper.Context()) {
			// The hold may last as long as a member is unavailable, so wait
			// without occupying a reap slot.
			yielded, wait = true, 0
			continue
		}
		if !l.stopper.Stopped() && l.reapOutage.Begin() {
			l.cfg.Logger.Warn("failed to reap a lease; retrying", zap.Int64("lease", g.id), zap.Error(err))
		}
		wait = reapRetryDelay + rand.N(reapRetryDelay)
		if errors.Is(err, wire.ErrUnavailable) {
			l.awaitAllAvailable(l.stopper.Context()) // nothing more can be done until then
		}
	}
}
