package compact

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file lets Compact work while clusters are out of space. A full etcd
// accepts compactions but no puts, so it takes neither the fence that closes a
// revision nor the record of the compacted revision. A damaged member takes
// neither, and the others must not fill up until somebody has repaired it.

// spaceCheckInterval is how often a compaction checks whether a member is full,
// or has space again.
const spaceCheckInterval = 500 * time.Millisecond

var errMemberFull = errors.New("metaetcd: a full or damaged member holds up the closed revision")

// currentUnlessFull is Reader.RevisionFor, but fails with errMemberFull if it
// has to wait while a member is full, or if one is damaged.
func (c *Compactor) currentUnlessFull(ctx context.Context, f *feed.Feed, rev int64) (int64, error) {
	if rev > 0 && slices.ContainsFunc(c.Members, c.isDamaged) {
		return 0, errMemberFull
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var checks sync.WaitGroup
	for _, m := range c.Members {
		checks.Go(func() {
			for syncutil.Pause(ctx, spaceCheckInterval) == nil {
				if c.isDamaged(m) || m.Full(ctx) {
					cancel(errMemberFull)
				}
			}
		})
	}
	current, err := c.Reads.RevisionFor(ctx, f, rev)
	cancel(nil)
	checks.Wait()
	if err != nil && errors.Is(context.Cause(ctx), errMemberFull) {
		return 0, errMemberFull
	}
	return current, err
}

// planFromMembers plans a compaction at a revision that is not closed. A write
// with a lower stamp that commits later gets a higher member revision than the
// plan has, so it is not lost.
//
// The plan stops at the highest revision that a member has recorded. Revisions
// above it are empty, and a rebuilt clock may allocate them again.
func (c *Compactor) planFromMembers(ctx context.Context, rev int64) (p plan, err error) {
	var highest int64
	p.memberRevs, p.damaged = make([]int64, len(c.Members)), map[int]error{}
	for i, m := range c.Members {
		if err := c.Guards[i].Err(); err != nil {
			p.damaged[i] = err
			continue
		}
		r, err := wire.RetryTransient(ctx, m.ReadRecords)
		if err != nil {
			return p, err
		}
		highest, p.memberRevs[i], p.epoch = max(highest, r.Clock, r.Fence), r.Rev, max(p.epoch, r.Epoch)
		c.Feeds.Compacted.Raise(r.Compacted)
	}
	if len(p.damaged) == len(c.Members) {
		return p, p.damaged[0]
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
	return p, syncutil.FanOut(ctx, len(c.Members), func(ctx context.Context, i int) (err error) {
		if _, damaged := p.damaged[i]; damaged {
			return nil
		}
		p.memberRevs[i], err = c.Members[i].LastRevisionUpTo(ctx, p.rev-1, p.memberRevs[i])
		return err
	})
}

// recordCompactedElsewhere records the compacted revision while the member that
// keeps it is full or damaged: on the first other member that has space, because processes
// follow the highest record of all members. If all are full, other processes
// learn of the compaction only when a member rejects their reads.
//
// Either way the home member's record is raised in the background once it has space.
func (c *Compactor) recordCompactedElsewhere(ctx context.Context, rev int64) error {
	for _, m := range c.Members {
		if m == c.Home || !m.Up() || c.isDamaged(m) {
			continue
		}
		err := m.RaiseCompacted(ctx, rev)
		if wire.IsFull(err) {
			continue
		}
		if err == nil || errors.Is(err, rpctypes.ErrGRPCCompacted) {
			c.raiseHomeLater(rev) //nolint:contextcheck // it outlives the request
		}
		return err
	}
	c.raiseHomeLater(rev) //nolint:contextcheck // it outlives the request
	return nil
}

// raiseHomeLater raises the home member's record to rev once the home member has space,
// unless a later compaction comes first. Repeated calls share one goroutine.
func (c *Compactor) raiseHomeLater(rev int64) {
	if c.pendingCompacted.Swap(rev) == rev {
		return
	}
	c.Stopper.Spawn(func() {
		defer c.pendingCompacted.CompareAndSwap(rev, 0)
		ctx := c.Stopper.Context()
		for syncutil.Pause(ctx, spaceCheckInterval) == nil && c.Feeds.Compacted.Load() <= rev {
			if !wire.IsFull(c.Home.RaiseCompacted(ctx, rev)) {
				return
			}
		}
	})
}

// recordWait limits how long a compaction waits for recordClosed.
const recordWait = 500 * time.Millisecond

// recordClosed stores the closed revision on the coordinator. A compaction discards
// the marks, and a process that starts while a member is full needs one or the other.
// A coordinator that is full or unavailable does not fail the compaction.
func (c *Compactor) recordClosed(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, recordWait)
	defer cancel()
	if err := c.Clock.RecordClosed(ctx, c.Feeds.Closed()); err != nil {
		c.Logger.Debug("failed to record the closed revision of a compaction", zap.Error(err))
	}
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
