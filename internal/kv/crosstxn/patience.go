package crosstxn

import (
	"context"
	"math"
	"sync"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// awaitWriter delays the recovery of the transaction h for as long as a live writer needs to lock
// and decide on the primary, and then to apply its parts. It measures that time with empty writes,
// which change nothing but queue behind the writer's requests. It affects speed, never results.
//
// On busy disks, locks outlive their TTL. Every process would then repeat the writer's
// requests, which makes the disks busier still. In TestIdleProcessesLeaveALiveWriterAlone, the
// wait raises the throughput by 90%.
func (rs *resolver) awaitWriter(ctx context.Context, h format.Holder) {
	r := rs.runner
	primary, err := r.cfg.Ring.Member(h.Primary)
	if err != nil || h.Occupies() {
		return
	}
	// A writer may lock its members one after another, so each further lock restarts the wait; see
	// TestRangeDeleteOverManySlowMembers.
	locked := func() int { return len(rs.membersLockedBy(h)) }
	for seen := 0; locked() > seen; {
		seen = locked()
		for i := 0; i < 2 && locked() > 0; i++ {
			r.emptyWrites[primary].await(ctx)
		}
	}
	// The wait for the primary has no limit, because nothing can be resolved without it. The
	// wait for the other members has a limit, because one of them may hang.
	ctx, cancel := context.WithTimeout(ctx, feed.MaxLockTTL)
	defer cancel()
	var parts sync.WaitGroup
	for _, m := range rs.membersLockedBy(h) {
		parts.Go(func() { r.emptyWrites[m.Index].await(ctx) })
	}
	parts.Wait()
}

// membersLockedBy returns the members whose streams show locks of a transaction.
func (rs *resolver) membersLockedBy(h format.Holder) (locked []*member.Member) {
	for _, m := range rs.runner.cfg.Members {
		if !rs.heldOn(m, h).free() {
			locked = append(locked, m)
		}
	}
	return locked
}

// emptyWrites lets callers wait for one commit on a member. It sends writes that pass through the
// member's Raft log but change nothing, one at a time. Concurrent callers share a write.
type emptyWrites struct {
	batcher *syncutil.Batcher[struct{}, struct{}]
}

func newEmptyWrites(stopper *syncutil.Stopper, m *member.Member) emptyWrites {
	send := func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, wire.CommitTimeout)
		defer cancel()
		defer context.AfterFunc(m.UpContext(), cancel)() //nolint:contextcheck // either context ends the write
		if m.Up() && !stopper.Stopped() {
			request.Pad(ctx, m.KV, []byte(format.KeyManifest), 1)
		}
	}
	return emptyWrites{syncutil.NewBatcher(syncutil.BatcherConfig[struct{}, struct{}]{
		Stopper: stopper, Timeout: wire.CommitTimeout, MaxInFlight: 1, MaxCalls: math.MaxInt,
		SendOne: func(ctx context.Context, call struct{}) (struct{}, error) {
			send(ctx)
			return call, nil
		},
		SendBatch: func(ctx context.Context, calls []struct{}) ([]struct{}, error) {
			send(ctx)
			return calls, nil
		},
	})}
}

// await returns once a write that was sent after the call has committed or failed.
func (w emptyWrites) await(ctx context.Context) { _, _ = w.batcher.Do(ctx, struct{}{}) }
