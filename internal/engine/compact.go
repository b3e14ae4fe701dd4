package engine

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Compact discards the history below a revision. It first raises the record of
// the compacted revision by compare-and-swap, so that every process rejects
// older reads, and then compacts each member. It works even if clusters are out
// of space. It leaves out a damaged member, and then returns that one's error.
// Repeating it at the same revision finishes an interrupted call.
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
	e.waitAllSynced(ctx)
	err := e.Reads.Serve(ctx, func(f *feed.Feed) error {
		for {
			err := e.planAndCompact(ctx, f, r, h)
			if !errors.Is(err, member.ErrFrozen) {
				return err
			}
			if _, err := e.Clock.Sync(ctx); err != nil {
				return err
			}
		}
	})
	return h, err
}

// planAndCompact makes one attempt of Compact, and raises the revision in h.
func (e *Engine) planAndCompact(
	ctx context.Context, f *feed.Feed, r *pb.CompactionRequest, h *pb.ResponseHeader,
) error {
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
	if err == nil && max(c.epoch, f.Log.Epoch()) >= format.FreezeEpoch(e.Clock.Epoch()) {
		// The plan may reach beyond the end of this period.
		return member.ErrFrozen
	}
	if err == nil {
		h.Revision = max(h.Revision, current, c.rev)
		e.keepPast(c)
		err = e.compact(ctx, f, c, r)
	}
	return read.WrapIfRequested(err, true)
}

// compaction is a compaction that has been planned.
type compaction struct {
	rev int64
	// memberRevs has each member's last revision before any stamp at or above
	// rev. A watch may start at rev, so later member revisions must stay.
	memberRevs []int64
	epoch      int64 // the highest that was read from a member directly
	// damaged has the errors of the members that are left out, by index. A repair
	// needs their history.
	damaged map[int]error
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
	c = compaction{rev: rev, memberRevs: make([]int64, len(e.Members))}
	for i, m := range e.Members {
		if rev <= m.Cut.Since { // Nobody can read what precedes the cut.
			c.memberRevs[i] = m.Cut.Start
			continue
		}
		c.memberRevs[i], err = member.RetryTransient(ctx, func(ctx context.Context) (int64, error) {
			return f.Lo(ctx, i, rev-1)
		})
		if err != nil {
			return c, err
		}
	}
	return c, nil
}

func (e *Engine) compact(ctx context.Context, f *feed.Feed, c compaction, r *pb.CompactionRequest) error {
	if compacted := e.Feeds.Compacted.Load(); c.rev <= compacted { // the record may lag if its member was full
		if c.rev > 0 && r.Revision >= compacted {
			e.repeatCompaction(ctx, c, compacted, r.Physical)
		}
		return rpctypes.ErrGRPCCompacted
	}
	if err := e.recordCompacted(ctx, c.rev); err != nil {
		return err
	}
	e.Feeds.Compacted.Raise(c.rev)
	f.Forget()
	// A failure on one member must not keep the others from freeing space.
	return syncutil.FanOutAll(len(e.Members)+1, func(i int) error {
		if i == len(e.Members) {
			return e.compactFullCoordinator(ctx, r.Physical)
		}
		if err := c.damaged[i]; err != nil {
			return err
		}
		return e.Members[i].Compact(ctx, c.memberRevs[i], r.Physical)
	})
}

// recordCompacted stores the compacted revision. It returns ErrCompacted if the
// record is already at or above rev.
func (e *Engine) recordCompacted(ctx context.Context, rev int64) error {
	if e.isDamaged(e.id.Home) {
		return e.recordCompactedElsewhere(ctx, rev)
	}
	err := e.home().RaiseCompacted(ctx, rev)
	if wire.IsFull(err) {
		return e.recordCompactedElsewhere(ctx, rev)
	}
	return err
}

// repeatWait limits how long a repeated Compact waits for a cluster that is
// slow, or unavailable without being known as such.
const repeatWait = time.Second

// repeatCompaction runs the steps of the latest compaction again, because the
// first call may have been interrupted. Most repeats have nothing left to do,
// so it skips members that are down, and continues in the background after
// repeatWait.
func (e *Engine) repeatCompaction(ctx context.Context, c compaction, compacted int64, physical bool) {
	waiting, finished := context.WithTimeout(ctx, repeatWait)
	defer finished()
	e.Stopper.Spawn(func() { //nolint:contextcheck // it may outlive the request
		defer finished()
		ctx, cancel := context.WithTimeout(e.Stopper.Context(), e.Process.timeout)
		defer cancel()
		err := syncutil.FanOutAll(len(e.Members)+1, func(i int) (err error) {
			if i == len(e.Members) {
				return e.compactFullCoordinator(ctx, physical)
			}
			m := e.Members[i]
			if _, damaged := c.damaged[i]; damaged || !m.Up() {
				return nil
			}
			if m == e.home() {
				if err = e.recordCompacted(ctx, compacted); errors.Is(err, rpctypes.ErrGRPCCompacted) {
					err = nil
				}
			}
			return errors.Join(err, m.Compact(ctx, c.memberRevs[i], physical))
		})
		if err != nil && !e.Stopper.Stopped() {
			e.Process.logger.Warn("failed to repeat a compaction", zap.Int64("revision", compacted), zap.Error(err))
		}
	})
	<-waiting.Done()
}
