package compact

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Config has the parts of an engine that a compaction uses.
type Config struct {
	Stopper     *syncutil.Stopper
	Record      format.TopologyRecord
	Members     []*member.Member // sorted by name
	Guards      []*damage.Guard  // parallel to Members
	Home        *member.Member   // keeps the record of the compacted revision
	ServersOf   func(member string) *wire.Servers
	Coordinator *directory.Conn
	Clock       *clock.Clock
	Commit      *commit.Pipeline
	Feeds       *feed.Current
	Reads       *read.Reader
	Timeout     time.Duration // for one request to a cluster
	Logger      *zap.Logger
}

// Compactor compacts the members of one version of the topology. It is safe for
// concurrent use.
type Compactor struct {
	Config
	pendingCompacted atomic.Int64 // see raiseHomeLater
}

// New returns a Compactor. Its background tasks end with the Stopper.
func New(cfg Config) *Compactor { return &Compactor{Config: cfg} }

func (c *Compactor) isDamaged(m *member.Member) bool { return c.Guards[m.Index].Damage() != nil }

// Compact discards the history below a revision. It first raises the record of
// the compacted revision by compare-and-swap, so that every process rejects
// older reads, and then compacts each member. It works even if clusters are out
// of space. It leaves out a damaged member, and then returns that one's error.
// Repeating it at the same revision finishes an interrupted call.
//
// Compact returns once all members have responded, with a header that covers
// the current revision. Errors are ErrCompacted, ErrFutureRev, or name the
// member.
func (c *Compactor) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.ResponseHeader, error) {
	h := c.Feeds.KnownHeader()
	// Every step is idempotent, so it is retried while a member is down or
	// elects a leader.
	ctx, cancel := c.Stopper.WithContext(ctx)
	defer cancel()
	err := c.Reads.Serve(ctx, func(f *feed.Feed) error {
		for {
			err := c.planAndCompact(ctx, f, r, h)
			if !errors.Is(err, member.ErrFrozen) {
				return err
			}
			if _, err := c.Clock.Sync(ctx); err != nil {
				return err
			}
		}
	})
	return h, err
}

// planAndCompact makes one attempt of Compact, and raises the revision in h.
func (c *Compactor) planAndCompact(
	ctx context.Context, f *feed.Feed, r *pb.CompactionRequest, h *pb.ResponseHeader,
) error {
	current, err := c.currentUnlessFull(ctx, f, r.Revision)
	var p plan
	switch {
	case errors.Is(err, errMemberFull):
		p, err = c.planFromMembers(ctx, r.Revision)
	case err == nil:
		p, err = c.planFromLog(ctx, f, r.Revision, current)
	default:
		return err
	}
	if err == nil && max(p.epoch, f.Log.Epoch()) >= format.FreezeEpoch(c.Clock.Epoch()) {
		// The plan may reach beyond the end of this period.
		return member.ErrFrozen
	}
	if err == nil {
		h.Revision = max(h.Revision, current, p.rev)
		c.keepPast(p)
		err = c.compact(ctx, f, p, r)
	}
	return read.WrapIfRequested(err, true)
}

// plan says how far to compact each member.
type plan struct {
	rev int64
	// memberRevs has each member's last revision before any stamp at or above
	// rev. A watch may start at rev, so later member revisions must stay; but
	// see deleted.go.
	memberRevs []int64
	epoch      int64 // the highest that was read from a member directly
	// damaged has the errors of the members that are left out, by index. A repair
	// needs their history.
	damaged map[int]error
}

// planFromLog plans a compaction at rev, given the current revision, which must
// be closed.
func (c *Compactor) planFromLog(ctx context.Context, f *feed.Feed, rev, current int64) (p plan, err error) {
	if rev < 1 {
		return p, rpctypes.ErrGRPCCompacted
	}
	if rev > current {
		return p, rpctypes.ErrGRPCFutureRev
	}
	p = plan{rev: rev, memberRevs: make([]int64, len(c.Members))}
	return p, syncutil.FanOut(ctx, len(c.Members), func(ctx context.Context, i int) (err error) {
		if cut := c.Members[i].Cut; rev <= cut.Since { // Revisions before the cut cannot be read anyway.
			p.memberRevs[i] = cut.Start
			return nil
		}
		p.memberRevs[i], err = wire.RetryTransient(ctx, func(ctx context.Context) (int64, error) {
			return f.Lo(ctx, i, rev-1)
		})
		if errors.Is(err, rpctypes.ErrGRPCCompacted) && rev == c.Feeds.Compacted.Load() {
			return nil // An earlier call has freed a large delete here, and may have missed other members.
		}
		return err
	})
}

// keepPast applies withinPast to a plan.
func (c *Compactor) keepPast(p plan) {
	for i, m := range c.Members {
		p.memberRevs[i] = withinPast(c.Record, m.Name, p.rev, p.memberRevs[i])
	}
}

// withinPast lowers a member revision to the ends of the periods that remain readable
// after a compaction at rev. Later member revisions may lack their keys.
func withinPast(t format.TopologyRecord, name string, rev, memberRev int64) int64 {
	for _, period := range t.State().Past {
		if end, ok := period.End[t.Layout().Number(name)]; ok && period.Last >= rev {
			memberRev = min(memberRev, end)
		}
	}
	return memberRev
}

func (c *Compactor) compact(ctx context.Context, f *feed.Feed, p plan, r *pb.CompactionRequest) error {
	if compacted := c.Feeds.Compacted.Load(); p.rev <= compacted { // the record may lag if its member was full
		if p.rev > 0 && r.Revision >= compacted {
			c.repeatCompaction(ctx, p, compacted, r.Physical)
		}
		return rpctypes.ErrGRPCCompacted
	}
	if err := c.recordCompacted(ctx, p.rev); err != nil {
		return err
	}
	c.Feeds.Compacted.Raise(p.rev)
	f.Forget()
	c.recordClosed(ctx)
	// A failure on one member must not keep the others from freeing space.
	return syncutil.FanOutAll(len(c.Members)+1, func(i int) error {
		if i == len(c.Members) {
			return c.compactFullCoordinator(ctx, r.Physical)
		}
		if err := p.damaged[i]; err != nil {
			return err
		}
		return c.compactMember(ctx, c.Members[i], p, r.Physical)
	})
}

// recordCompacted stores the compacted revision. It returns ErrCompacted if the
// record is already at or above rev.
func (c *Compactor) recordCompacted(ctx context.Context, rev int64) error {
	if c.isDamaged(c.Home) {
		return c.recordCompactedElsewhere(ctx, rev)
	}
	err := c.Home.RaiseCompacted(ctx, rev)
	if wire.IsFull(err) {
		return c.recordCompactedElsewhere(ctx, rev)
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
func (c *Compactor) repeatCompaction(ctx context.Context, p plan, compacted int64, physical bool) {
	waiting, finished := context.WithTimeout(ctx, repeatWait)
	defer finished()
	c.Stopper.Spawn(func() { //nolint:contextcheck // it may outlive the request
		defer finished()
		ctx, cancel := context.WithTimeout(c.Stopper.Context(), c.Timeout)
		defer cancel()
		err := syncutil.FanOutAll(len(c.Members)+1, func(i int) (err error) {
			if i == len(c.Members) {
				return c.compactFullCoordinator(ctx, physical)
			}
			m := c.Members[i]
			if _, damaged := p.damaged[i]; damaged || !m.Up() {
				return nil
			}
			if m == c.Home {
				if err = c.recordCompacted(ctx, compacted); errors.Is(err, rpctypes.ErrGRPCCompacted) {
					err = nil
				}
			}
			return errors.Join(err, c.compactMember(ctx, m, p, physical))
		})
		if err != nil && !c.Stopper.Stopped() {
			c.Logger.Warn("failed to repeat a compaction", zap.Int64("revision", compacted), zap.Error(err))
		}
	})
	<-waiting.Done()
}
