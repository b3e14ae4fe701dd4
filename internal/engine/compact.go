package engine

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Compact discards the history below a revision. It first raises the record of
// the compacted revision by compare-and-swap, so that every process rejects
// older reads, and then compacts each member. It works even if clusters are out
// of space.
//
// Compact returns once all members have responded, with a header that covers
// the current revision. Errors are ErrCompacted, ErrFutureRev, or name the
// member.
func (e *Engine) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.ResponseHeader, error) {
	h := e.Feeds.KnownHeader()
	// Every step is idempotent, so it is retried while a member is down or
	// elects a leader.
	ctx, cancel := e.Stopper.WithContext(ctx)
	defer cancel()
	err := e.Reads.Serve(ctx, func(f *feed.Feed) error {
		current, err := e.currentUnlessFull(ctx, f, r.Revision)
		var c compaction
		switch {
		case errors.Is(err, errMemberFull):
			c, err = e.planFromMembers(ctx, r.Revision)
		case err == nil:
			c, err = e.planFromLog(ctx, f, r.Revision, current)
		default:
			return err
		}
		if err == nil {
			h.Revision = max(h.Revision, current, c.rev)
			err = e.compact(ctx, f, c, r.Physical)
		}
		return read.WrapIfRequested(err, true)
	})
	return h, err
}

// compaction is a compaction that has been planned.
type compaction struct {
	rev int64
	// memberRevs has each member's last revision before any stamp at or above
	// rev. A watch may start at rev, so later member revisions must stay.
	memberRevs []int64
}

// planFromLog plans a compaction at rev, given the current revision, which must
// be closed.
func (e *Engine) planFromLog(ctx context.Context, f *feed.Feed, rev, current int64) (c compaction, err error) {
	if rev < 1 {
		return c, rpctypes.ErrGRPCCompacted
	}
	if rev > current {
		return c, rpctypes.ErrGRPCFutureRev
	}
	c = compaction{rev, make([]int64, len(e.Members))}
	for i := range e.Members {
		c.memberRevs[i], err = member.RetryTransient(ctx, func(ctx context.Context) (int64, error) { return f.Lo(ctx, i, rev-1) })
		if err != nil {
			return c, err
		}
	}
	return c, nil
}

func (e *Engine) compact(ctx context.Context, f *feed.Feed, c compaction, physical bool) error {
	if c.rev <= e.Feeds.Compacted.Load() { // the record may lag if its member was full
		return rpctypes.ErrGRPCCompacted
	}
	err := e.compactionMember().RaiseCompacted(ctx, c.rev)
	if wire.IsFull(err) {
		err = e.recordCompactedElsewhere(ctx, c.rev)
	}
	if err != nil {
		return err
	}
	e.Feeds.Compacted.Raise(c.rev)
	f.Forget()
	// A failure on one member must not cancel the others, because this revision
	// cannot be compacted again.
	return syncutil.FanOutAll(len(e.Members)+1, func(i int) error {
		if i == len(e.Members) {
			return e.compactFullCoordinator(ctx, physical)
		}
		return e.Members[i].Compact(ctx, c.memberRevs[i], physical)
	})
}
