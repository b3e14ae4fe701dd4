package engine

import (
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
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
func (e *Engine) currentUnlessFull(ctx context.Context, f *feed.Feed, rev int64) (int64, error) {
	if rev > 0 && e.anyDamaged() {
		return 0, errMemberFull
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var checks sync.WaitGroup
	for _, m := range e.Members {
		checks.Go(func() {
			for syncutil.Pause(ctx, spaceCheckInterval) == nil {
				if e.isDamaged(m.Index) || m.Full(ctx) {
					cancel(errMemberFull)
				}
			}
		})
	}
	current, err := e.Reads.RevisionFor(ctx, f, rev)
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
func (e *Engine) planFromMembers(ctx context.Context, rev int64) (c compaction, err error) {
	var highest int64
	c.memberRevs, c.damaged = make([]int64, len(e.Members)), map[int]error{}
	for i, m := range e.Members {
		if err := e.guards[i].Err(); err != nil {
			c.damaged[i] = err
			continue
		}
		r, err := member.RetryTransient(ctx, m.ReadRecords)
		if err != nil {
			return c, err
		}
		highest, c.memberRevs[i], c.epoch = max(highest, r.Clock, r.Fence), r.Rev, max(c.epoch, r.Epoch)
		e.Feeds.Compacted.Raise(r.Compacted)
	}
	if len(c.damaged) == len(e.Members) {
		return c, c.damaged[0]
	}
	if rev > max(highest, e.Feeds.Known()) {
		now, _, err := e.Clock.Read(ctx)
		if err != nil {
			return c, err
		}
		if rev > now {
			return c, rpctypes.ErrGRPCFutureRev
		}
	}
	c.rev = min(rev, highest)
	return c, syncutil.FanOut(ctx, len(e.Members), func(ctx context.Context, i int) (err error) {
		if _, damaged := c.damaged[i]; damaged {
			return nil
		}
		c.memberRevs[i], err = e.Members[i].LastRevisionUpTo(ctx, c.rev-1, c.memberRevs[i])
		return err
	})
}

// recordCompactedElsewhere records the compacted revision while the member that
// keeps it is full or damaged: on the first other member that has space, because processes
// follow the highest record of all members. If all are full, other processes
// learn of the compaction only when a member rejects their reads.
//
// Either way the home member's record is raised in the background once it has space.
func (e *Engine) recordCompactedElsewhere(ctx context.Context, rev int64) error {
	for _, m := range e.Members {
		if m == e.home() || !m.Up() || e.isDamaged(m.Index) {
			continue
		}
		err := m.RaiseCompacted(ctx, rev)
		if wire.IsFull(err) {
			continue
		}
		if err == nil || errors.Is(err, rpctypes.ErrGRPCCompacted) {
			e.raiseHomeLater(rev) //nolint:contextcheck // it outlives the request
		}
		return err
	}
	e.raiseHomeLater(rev) //nolint:contextcheck // it outlives the request
	return nil
}

// raiseHomeLater raises the home member's record to rev once the home member has space,
// unless a later compaction comes first. Repeated calls share one goroutine.
func (e *Engine) raiseHomeLater(rev int64) {
	if e.pendingCompacted.Swap(rev) == rev {
		return
	}
	e.Stopper.Spawn(func() {
		defer e.pendingCompacted.CompareAndSwap(rev, 0)
		ctx := e.Stopper.Context()
		for syncutil.Pause(ctx, spaceCheckInterval) == nil && e.Feeds.Compacted.Load() <= rev {
			if !wire.IsFull(e.home().RaiseCompacted(ctx, rev)) {
				return
			}
		}
	})
}

// compactFullCoordinator drops the coordinator's whole history if it reports
// NOSPACE. The clock compacts it only as it advances, which it cannot do then.
// A coordinator that is unavailable does not fail the compaction.
func (e *Engine) compactFullCoordinator(ctx context.Context, physical bool) error {
	reqCtx, cancel := context.WithTimeout(ctx, e.Process.timeout)
	defer cancel()
	if !errors.Is(e.coordinator().Alarms(reqCtx), rpctypes.ErrGRPCNoSpace) {
		return nil
	}
	kv := e.coordinator().PlainKV()
	now, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, CountOnly: true})
	if err == nil {
		_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: now.Header.Revision, Physical: physical})
	}
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return wire.WithMember("", err)
}
