package read

import (
	"context"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A transaction that has committed at the stamp T computes its response from the snapshot
// at T-1. But any process may compact at T or above as soon as T has committed, and a
// committed transaction cannot start over. So before it takes a stamp, the transaction
// makes sure that it will be able to reconstruct that snapshot. The compacting process
// need not cooperate. Below, lo(T-1) is a member's base revision for T-1 (snapshot.go).
//
//  1. The transaction makes the members' watch streams deliver the values of the ranges that
//     it will read, and keeps the log from forgetting compacted events (feed.Retention).
//  2. It waits until the streams do so. Every stamp from T on is allocated later, so each
//     member's base lo(T-1) lies at or after the revision from which its stream delivers them.
//  3. All events after lo(T-1) in those ranges therefore reach the log with their values and
//     previous values. Those with stamps below T are the tail of the snapshot. All of them
//     together rewind the member's current state to the base (rewind.go).
//
// A read that names a revision does not depend on T, and is served before the commit.
//
// The argument relies on the streams. It fails only if a stream is broken or blocked until
// a compaction has passed it, if the topology changes, or if more events arrive before the
// response than the log holds. The transaction then returns commit.ErrUnknown.

// Retention keeps the events in the log that a transaction needs to compute its response
// after a compaction. A nil Retention keeps nothing.
type Retention struct {
	feed *feed.Feed
	kept *feed.Retention

	mu sync.Mutex
	// The early map holds the responses of reads that were served before the commit. Each was
	// served at the revision that it names, or at earlyAt if it names none.
	early   map[*pb.RangeRequest]*pb.RangeResponse
	earlyAt int64
}

// Retain makes sure that Replay will be able to compute the results of the steps even if a
// compaction follows the commit. It must be called before the transaction takes its stamp. The
// caller passes the Retention to Replay with Retention.In, and must release it.
func (r *Reader) Retain(ctx context.Context, steps []translate.Step) (t *Retention, err error) {
	var ranges []keyspace.Range
	for _, s := range steps {
		if s.Range.GetRevision() <= 0 {
			ranges = append(ranges, s.Keys())
		}
	}
	ctx, done := syncutil.Until(ctx, r.cfg.Stopper.Context())
	err = r.Serve(ctx, func(f *feed.Feed) error {
		t.Release()
		t = &Retention{feed: f, kept: f.Retain(r.readSetOf(ranges...).keys())}
		r.readEarly(ctx, t, steps)
		return f.OrEnd(t.kept.Wait(ctx))
	})
	if err = done(err); err != nil {
		t.Release()
		return nil, err
	}
	return t, nil
}

// readEarly serves some of a transaction's reads before the commit, and stores the responses in
// t. It always serves the reads that name a revision. If the transaction has to wait until the
// members' watch streams deliver its ranges, readEarly also serves the small reads (see isSmall)
// meanwhile. Unless their keys change, Replay then need not repeat those reads, which makes up
// for the wait.
//
// readEarly ignores errors. The transaction may not take the branch that contains the failed
// read, and CheckReads validates the revisions of its reads before it commits.
func (r *Reader) readEarly(ctx context.Context, t *Retention, steps []translate.Step) {
	var named, small []*pb.RangeRequest
	var smallKeys []keyspace.Range
	waits := !t.kept.Ready()
	for _, s := range steps {
		switch {
		case s.Range == nil:
		case s.Range.Revision > 0:
			named = append(named, s.Range)
		case waits && isSmall(s.Range):
			small = append(small, s.Range)
			smallKeys = append(smallKeys, s.Keys())
		}
	}
	if t.earlyAt = r.readSetOf(smallKeys...).closed(t.feed); t.earlyAt == 0 {
		small = nil
	}
	t.early = map[*pb.RangeRequest]*pb.RangeResponse{}
	g, ctx := newReadGroup(ctx, len(named)+len(small))
	for _, req := range slices.Concat(named, small) {
		g.Read(req, func() error {
			if resp, err := r.readAtOrNamed(ctx, t.feed, req, t.earlyAt); err == nil {
				t.mu.Lock()
				defer t.mu.Unlock()
				t.early[req] = resp
			}
			return nil
		})
	}
	_ = g.Wait()
}

// readAtOrNamed serves a read at the revision that it names, or else at the closed revision at.
func (r *Reader) readAtOrNamed(ctx context.Context, f *feed.Feed, req *pb.RangeRequest, at int64) (*pb.RangeResponse, error) {
	if req.Revision > 0 {
		at = req.Revision
		if err := r.checkRevision(ctx, f, r.readSetOf(keyspace.RangeOf(req.Key, req.RangeEnd)), at); err != nil {
			return nil, err
		}
	}
	return r.rangeAt(ctx, f, req, readPoint{at: at})
}

// Lapsed reports whether the Retention has stopped keeping events, because the feed on which it
// was made has ended. The transaction then needs a new Retention.
func (t *Retention) Lapsed() bool { return t != nil && t.feed.Ended() }

// Release lets the log forget the events that the Retention has kept.
func (t *Retention) Release() {
	if t != nil {
		t.kept.Release()
	}
}

type retentionKey struct{}

// In returns a context that carries the Retention to Replay.
func (t *Retention) In(ctx context.Context) context.Context {
	if t == nil {
		return ctx
	}
	return context.WithValue(ctx, retentionKey{}, t)
}

// takeEarly returns the response to req that readEarly has stored in the Retention in ctx, and
// removes it from there. resp is nil if there is no such response. at is the revision at which it
// was read, unless req names its own revision.
func takeEarly(ctx context.Context, req *pb.RangeRequest) (resp *pb.RangeResponse, at int64) {
	t, ok := ctx.Value(retentionKey{}).(*Retention)
	if !ok {
		return nil, 0
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	resp = t.early[req]
	delete(t.early, req)
	return resp, t.earlyAt
}

// withCreated applies own, the transaction's earlier writes, to before, a response to req that
// was read before the commit. It returns before if none of the writes is in the range. Otherwise
// it handles only a read of the oldest or newest key of a range in which the writes have only
// created keys, as when a client joins the queue of a lock. In all other cases it returns nil.
func withCreated(req *pb.RangeRequest, before *pb.RangeResponse, own []*mergedlog.Event) *pb.RangeResponse {
	keys := keyspace.RangeOf(req.Key, req.RangeEnd)
	own = slices.DeleteFunc(slices.Clone(own), func(e *mergedlog.Event) bool { return !keys.Contains(e.Kv.Key) })
	if len(own) == 0 {
		return before
	}
	replaces := func(e *mergedlog.Event) bool { return e.PrevKv != nil || e.Type != mvccpb.Event_PUT }
	if !wantsOldestOrNewest(req) || window(req) > 0 || slices.ContainsFunc(own, replaces) {
		return nil
	}
	// The request asks for the oldest or newest key, and the transaction has only created keys. So
	// the answer is either the key in before.Kvs or one of the created keys, and the rest of the
	// range need not be read.
	resp, err := selectPairs(req, []snapshotPart{{Kvs: before.Kvs, Count: before.Count, Tail: own}})
	if err != nil {
		return nil
	}
	resp.More = resp.More || before.More
	return resp
}

// maxUnretainedAttempts is how many attempts a read makes before it protects its ranges from
// compaction with a Retention.
const maxUnretainedAttempts = 2

// serveRetaining is like Serve, for a read that chooses its own revision. If compactions are less
// than a round trip to a member apart, every attempt could find its revision compacted. So after
// maxUnretainedAttempts, serveRetaining makes the log keep the events of the read set, as Retain
// does for a transaction, before the read chooses its revision. The read can then reconstruct a
// compacted base.
func (r *Reader) serveRetaining(ctx context.Context, set func() readSet, read func(*feed.Feed) error) error {
	var t *Retention
	defer func() { t.Release() }()
	attempts := 0
	return r.Serve(ctx, func(f *feed.Feed) error {
		attempts++
		retained := t != nil && t.feed == f
		if attempts > maxUnretainedAttempts && !retained {
			t.Release()
			t = &Retention{feed: f, kept: f.Retain(set().keys())}
			waiting, done := syncutil.Until(ctx, r.cfg.Stopper.Context())
			if err := done(f.OrEnd(t.kept.Wait(waiting))); err != nil {
				return err
			}
		}
		return read(f)
	})
}
