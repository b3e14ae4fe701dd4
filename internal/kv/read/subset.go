package read

import (
	"context"
	"errors"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// ErrAssumptionBroken means that a cross-member transaction has committed although a Subset
// assumed that it had aborted. The Subset may then have returned results that lack the
// transaction's writes.
var ErrAssumptionBroken = errors.New("a transaction of an unavailable member has committed after all")

// Subset reads the keys of some members, for a backup while the others are out of service.
// It is safe for concurrent use.
//
// If the outcome of a cross-member transaction is stored only on a member that is out of
// service, the Subset assumes that the transaction has aborted, as a replacement of that
// member would. The assumption can be wrong, so the Subset's results must never reach a
// client.
//
// All results of a Subset belong to one consistent history. Once that is no longer
// possible, the Subset fails permanently: after ErrAssumptionBroken, the end of its feed,
// or a change of the topology.
type Subset struct {
	reader  *Reader
	feed    *feed.Feed
	members []int
	// broken is how many writes had committed, contrary to an assumed abort, when the Subset was
	// created. If the log's count of such writes rises, the Subset fails.
	broken int
}

// Members returns the members of the reader's topology. The caller must not change the slice.
func (r *Reader) Members() []*member.Member { return r.cfg.Members }

// OutOfService returns the names of the members that are down, damaged or stuck. A member is
// stuck if a revision cannot close until its fence is raised, but it refuses that write because
// it has exceeded its space quota. all is true if every member is out of service.
func (r *Reader) OutOfService() (names []string, all bool) {
	for _, i := range r.outOfService(r.cfg.Feeds.Now()) {
		names = append(names, r.cfg.Members[i].Name)
	}
	return names, len(names) == len(r.cfg.Members)
}

// outOfService returns the indexes of the members that OutOfService names. f may be nil.
func (r *Reader) outOfService(f *feed.Feed) (out []int) {
	for i, m := range r.cfg.Members {
		stuck := f != nil && m.RefusesWrites() && f.Log.MissingOn(i) <= f.Log.Highest()
		if !m.Up() || stuck {
			out = append(out, i)
		}
	}
	return out
}

// Without returns the Subset of all members but the named ones.
func (r *Reader) Without(ctx context.Context, absent []string) (*Subset, error) {
	f, err := r.cfg.Feeds.Wait(ctx)
	if err != nil {
		return nil, err
	}
	s := &Subset{reader: r, feed: f}
	for i, m := range r.cfg.Members {
		if !slices.Contains(absent, m.Name) {
			s.members = append(s.members, i)
		}
	}
	s.broken = f.Log.BrokenAssumptions(s.members)
	return s, nil
}

// MemberOf returns the name of a key's member, which need not be in the Subset.
func (s *Subset) MemberOf(key []byte) string {
	cfg := &s.reader.cfg
	return cfg.Members[cfg.Ring.MemberOf(key)].Name
}

// Revision returns a revision that covers every write that the Subset's members have
// acknowledged. It waits until that revision is closed on those members, assuming that
// transactions which only a member out of service can decide have aborted.
func (s *Subset) Revision(ctx context.Context) (int64, error) {
	cfg := &s.reader.cfg
	log := s.feed.Log
	rev, epoch, err := cfg.Clock.StartReadOf(ctx, s.members).Wait(ctx)
	if err == nil {
		err = cfg.Clock.Confirm(ctx)
	}
	if err != nil {
		return 0, err
	}
	s.feed.Fencer.Await(epoch, rev, s.members)
	// Poll, because nothing signals when a member goes out of service while it alone knows the
	// outcome of a transaction that holds locks on the Subset's members.
	for retry := (syncutil.Backoff{}); ; {
		closed := log.AssumeClosed(s.members, s.reader.outOfService(s.feed), rev)
		switch {
		case cfg.Stopper.Stopped():
			return 0, cfg.Stopper.Cause()
		case log.Err() != nil:
			return 0, log.Err()
		case log.BrokenAssumptions(s.members) > s.broken:
			return 0, ErrAssumptionBroken
		case closed:
			return rev, nil
		case !retry.Wait(ctx):
			return 0, s.feed.ExplainFull(s.members, rev, ctx.Err())
		}
	}
}

// Scan passes the keys of the Subset's members to visit, in no particular order. If its revision
// is compacted, it continues at the current revision, so each key is as it was at some time
// during the scan.
func (s *Subset) Scan(ctx context.Context, visit Visitor) error {
	all := &fullScan{visit: visit}
	for retry := (syncutil.Backoff{}); ; {
		rev, err := s.Revision(ctx)
		if err != nil {
			return err
		}
		err = s.at(ctx, rev, func(ctx context.Context, v *feed.View) error {
			all.adopt(v.Layout)
			return syncutil.FanOut(ctx, len(s.members), func(ctx context.Context, i int) error {
				return all.readMember(ctx, v, v.History(), rev, s.members[i])
			})
		})
		if !errors.Is(err, rpctypes.ErrGRPCCompacted) || !retry.Wait(ctx) {
			return err
		}
	}
}

// Changes passes the members' events in the revisions (after, to] to visit, one revision at a
// time. Both bounds must be results of Revision. Changes reads the members' histories, because a
// watch would wait for the locks of transactions that only a member that is out of service can
// decide.
func (s *Subset) Changes(ctx context.Context, after, to int64, visit func([]*mergedlog.Event) error) error {
	return s.at(ctx, to, func(ctx context.Context, v *feed.View) error {
		return v.History().ReplayMembers(ctx, s.members, after+1, to, visit)
	})
}

// at calls read with the view of the topology at rev. It cancels read when the engine
// stops.
func (s *Subset) at(ctx context.Context, rev int64, read func(context.Context, *feed.View) error) error {
	ctx, done := syncutil.Until(ctx, s.reader.cfg.Stopper.Context())
	return done(s.feed.OrEnd(s.feed.At(ctx, rev, read)))
}
