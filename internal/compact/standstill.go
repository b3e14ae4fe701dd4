package compact

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Leases, locks and changes of users write records on the members, but take no
// revision. So the members' histories can grow while the revision stands still at R.
// A compaction at R frees none of that on the member that has R's events, because a
// watch from R needs them, and etcd can discard only the beginning of a history.
//
// Auto.ByAge therefore takes the revision R+1, and closes it with fences
// alone. No member has a stamp above R, so a compaction at R+1 reaches the end of every
// member's history, each time that it is repeated. One such revision is enough for a
// standstill of any length, so a watcher that has seen R can resume at R+1. Only if two
// processes each take one in the same round trip does that watcher get ErrCompacted.
//
// This adds nothing to the protocol. To other processes, of any release, R+1 is the
// stamp of a writer that has died, and any process may repeat a compaction.

// minGrowth is the number of member revisions that is worth an empty revision. They
// take about 100 kB. An idle meta cluster keeps its revision.
const minGrowth = 1000

// standstill measures how the members grow while the revision stays the same. The zero
// value is ready to use.
type standstill struct {
	compactor *Compactor
	rev       int64
	since     []int64         // each member's revision when rev was first seen, or 0
	failing   syncutil.Outage // no revision after rev can be taken
}

// grown returns the members that have had at least n revisions since the first call
// at the current revision.
func (s *standstill) grown(c *Compactor, n int64) (members []*member.Member) {
	f := c.Feeds.Now()
	if f == nil {
		return nil
	}
	if rev := c.Feeds.Present(); c != s.compactor || rev != s.rev {
		*s = standstill{compactor: c, rev: rev, since: make([]int64, len(c.Members))}
	}
	for i, m := range c.Members {
		at := f.Log.Position(i).Rev
		if s.since[i] == 0 {
			s.since[i] = at
		}
		if at-s.since[i] >= n {
			members = append(members, m)
		}
	}
	return members
}

// isEmpty reports whether rev is above all stamps and cuts, so that a compaction at rev
// reaches the end of every member's history.
func (c *Compactor) isEmpty(rev int64) bool {
	return rev > c.Feeds.Highest() && !slices.ContainsFunc(c.Members, func(m *member.Member) bool { return rev <= m.Cut.Since })
}

// takeEmptyRevision takes and closes the revision after rev, unless another process has
// taken it.
func (c *Compactor) takeEmptyRevision(ctx context.Context, rev int64) error {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	f, err := c.Feeds.Wait(ctx)
	if err != nil {
		return err
	}
	// Without a fence on every member, each attempt would use up a revision in vain.
	err = syncutil.FanOut(ctx, len(c.Members), func(ctx context.Context, i int) error {
		if c.takesNoFence(ctx, c.Members[i]) {
			return errNoFence
		}
		_, err := c.Members[i].ReadFence(ctx)
		return err
	})
	if err != nil {
		return err
	}
	now, epoch, err := c.Clock.Read(ctx)
	if err != nil {
		return err
	}
	if now > rev {
		f.Fencer.Await(epoch, now, nil) // The other process may have died.
		return f.Log.WaitClosed(ctx, now)
	}
	stamps, err := c.Commit.Take(ctx, c.Home.Index, 1)
	if err != nil {
		return err
	}
	err = syncutil.FanOutAll(len(c.Members), func(i int) error {
		_, err := f.RaiseFence(ctx, c.Members[i], stamps[0].Epoch, stamps[0].Rev)
		return err
	})
	if err != nil {
		c.Commit.Abandon(stamps...) // A stamp without a mark would block reads of a full member.
		return err
	}
	c.Commit.Release(stamps...)
	return f.Log.WaitClosed(ctx, stamps[0].Rev)
}
