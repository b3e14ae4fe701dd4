package compact

import (
	"context"
	"errors"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file lets Compact work while a member takes no writes. A full etcd accepts
// compactions but no puts, so it does not take the fence that closes a revision.
// Neither does a damaged or unreachable member, and the others must not fill up until
// it is back.

var errNoFence = errors.New("metaetcd: a full, damaged or unavailable member blocks the closed revision")

// currentUnlessBlocked is Reader.RevisionFor, but fails with errNoFence if it has to
// wait while a member is full or unreachable, or if one is damaged.
func (c *Compactor) currentUnlessBlocked(ctx context.Context, f *feed.Feed, rev int64) (int64, error) {
	if rev > 0 && slices.ContainsFunc(c.Members, c.isDamaged) {
		return 0, errNoFence
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var checks sync.WaitGroup
	for _, m := range c.Members {
		checks.Go(func() {
			for syncutil.Pause(ctx, pollInterval) == nil {
				if c.takesNoFence(ctx, m) {
					cancel(errNoFence)
				}
			}
		})
	}
	current, err := c.Reads.RevisionFor(ctx, f, rev)
	cancel(nil)
	checks.Wait()
	if err != nil && errors.Is(context.Cause(ctx), errNoFence) {
		return 0, errNoFence
	}
	return current, err
}

// takesNoFence reports whether a member is damaged, unreachable or full.
func (c *Compactor) takesNoFence(ctx context.Context, m *member.Member) bool {
	if c.isDamaged(m) {
		return true
	}
	err := whileReachable(ctx, m, func(ctx context.Context) error { return wire.WhileTransient.Do(ctx, m.TryPut) })
	return wire.IsFull(err) || isUnreachable(err)
}

// planFromMembers plans a compaction at a revision that is not closed. A write
// with a lower stamp that commits later gets a higher member revision than the
// plan has, so it is not lost.
//
// The plan stops at the highest revision that a member has recorded. Revisions
// above it are empty, and a rebuilt clock may allocate them again.
func (c *Compactor) planFromMembers(ctx context.Context, rev int64) (*plan, error) {
	p := c.newPlan(rev)
	records := make([]member.Records, len(c.Members))
	err := c.planEach(ctx, p, func(ctx context.Context, m *member.Member) (err error) {
		records[m.Index], err = wire.RetryTransient(ctx, m.ReadRecords)
		return err
	})
	if err != nil {
		return p, err
	}
	highest := c.Feeds.Highest() // It may be on a member that is left out.
	for _, r := range records {
		highest = max(highest, r.Clock, r.Fence)
		p.epoch = max(p.epoch, r.Epoch)
		c.Feeds.Compacted.Raise(r.Compacted)
	}
	if rev > max(highest, c.Feeds.Known()) {
		now, _, err := c.Clock.Read(ctx)
		if err != nil {
			return p, err
		}
		if rev > now {
			return p, rpctypes.ErrGRPCFutureRev
		}
	}
	p.rev = min(rev, highest)
	return p, c.planEach(ctx, p, func(ctx context.Context, m *member.Member) (err error) {
		p.memberRevs[m.Index], err = m.LastRevisionUpTo(ctx, p.rev-1, records[m.Index].Rev)
		return err
	})
}

// compactFullCoordinator drops the coordinator's whole history if it reports
// NOSPACE. The clock compacts it only as it advances, which it cannot do then.
// A coordinator that is unavailable does not fail the compaction.
func (c *Compactor) compactFullCoordinator(ctx context.Context, physical bool) error {
	reqCtx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	if !errors.Is(c.Coordinator.Alarms(reqCtx), rpctypes.ErrGRPCNoSpace) {
		return nil
	}
	kv := c.Coordinator.PlainKV()
	now, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, CountOnly: true})
	if err == nil {
		_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: now.Header.Revision, Physical: physical})
	}
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return wire.WithMember("", err)
}
