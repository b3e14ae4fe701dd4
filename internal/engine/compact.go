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

// Compact drops the history below a revision: the record first, by compare-and-swap, so that every process refuses what is about
// to go; then each member's own history. It returns when all members have answered. The header covers what was present. Its errors are
// etcd's, ErrCompacted and ErrFutureRev, or name the member. It needs no space on any cluster.
func (e *Engine) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.ResponseHeader, error) {
	h := e.Feeds.KnownHeader()
	// Nothing below does harm when it is done twice: members whose leader changes, or that are down, are waited for.
	ctx, cancel := e.Life.WithContext(ctx)
	defer cancel()
	err := e.Reads.Serve(ctx, func(f *feed.Feed) error {
		present, err := e.presentUnlessFull(ctx, f, r.Revision)
		var c compaction
		switch {
		case errors.Is(err, errMemberFull):
			c, err = e.planFromMembers(ctx, r.Revision)
		case err == nil:
			c, err = e.planFromLog(ctx, f, r.Revision, present)
		default:
			return err
		}
		if err == nil {
			h.Revision = max(h.Revision, present, c.rev)
			err = e.compact(ctx, f, c, r.Physical)
		}
		return read.Asked(err, true)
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

// planFromLog plans a compaction at rev, given a closed, present revision.
func (e *Engine) planFromLog(ctx context.Context, f *feed.Feed, rev, present int64) (c compaction, err error) {
	if rev < 1 {
		return c, rpctypes.ErrGRPCCompacted
	}
	if rev > present {
		return c, rpctypes.ErrGRPCFutureRev
	}
	c = compaction{rev, make([]int64, len(e.Members))}
	for i := range e.Members {
		c.memberRevs[i], err = member.Persist(ctx, func(ctx context.Context) (int64, error) { return f.Lo(ctx, i, rev-1) })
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
	err := e.compactedOn().RaiseCompacted(ctx, c.rev)
	if wire.Full(err) {
		err = e.recordCompactedElsewhere(ctx, c.rev)
	}
	if err != nil {
		return err
	}
	e.Feeds.Compacted.Raise(c.rev)
	f.Forget()
	// One that fails does not end the others: this revision cannot be compacted again.
	return syncutil.FanOutAll(len(e.Members)+1, func(i int) error {
		if i == len(e.Members) {
			return e.compactFullCoordinator(ctx, physical)
		}
		return e.Members[i].Compact(ctx, c.memberRevs[i], physical)
	})
}
