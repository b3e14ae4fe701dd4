package read

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// serializableRevision chooses the revision for a serializable range request.
// It covers every revision that this process has returned. The coordinator is
// asked only if the request names a higher one.
func (r *Reader) serializableRevision(
	ctx context.Context, f *feed.Feed, req *pb.RangeRequest,
) (at int64, header headerRevision, err error) {
	set := r.readSetOf(keyspace.RangeOf(req.Key, req.RangeEnd))
	if req.Revision <= 0 {
		at, err = r.serialize(ctx, f, set)
		return at, constant(at), err
	}
	if req.Revision > r.cfg.Feeds.Known() {
		if err := r.checkRevision(ctx, f, set, req.Revision); err != nil {
			return 0, nil, WrapIfRequested(err, true)
		}
	}
	if req.Revision < r.cfg.Feeds.Compacted.Load() {
		return 0, nil, WrapIfRequested(rpctypes.ErrGRPCCompacted, true)
	}
	return req.Revision, constant(r.towardsPresent(f, set, r.cfg.Feeds.Known())), r.waitKnown(ctx, f, set, req.Revision)
}

func constant(rev int64) headerRevision {
	return func(context.Context) (int64, error) { return rev, nil }
}

// serialize returns a revision that covers every revision returned before the
// call and is closed for the set.
func (r *Reader) serialize(ctx context.Context, f *feed.Feed, set readSet) (int64, error) {
	// Present comes first, so that it exceeds at only while the closed revision stalls.
	present := r.cfg.Feeds.Present()
	at := max(r.cfg.Feeds.Known(), 1) // Known is 0 until a member has joined the first feed.
	if present > at {
		r.awaitPresent(ctx, f, set, present)
	}
	if err := r.waitKnown(ctx, f, set, at); err != nil {
		return 0, err
	}
	return r.towardsPresent(f, set, max(at, f.Log.Closed())), nil
}

// presentWait limits the wait for the present, which a full member or a stranded lock
// may never close. It allows for a distant member's fence.
const presentWait = 2 * time.Second

// awaitPresent waits until the writes that the set's members have committed are closed,
// up to the present.
func (r *Reader) awaitPresent(ctx context.Context, f *feed.Feed, set readSet, present int64) {
	var committed int64
	for _, m := range set.members() {
		committed = max(committed, f.Log.Position(m).Clock)
	}
	ctx, cancel := context.WithTimeout(ctx, presentWait)
	defer cancel()
	_ = r.waitKnown(ctx, f, set, min(present, committed)) // The read may be stale.
}

// towardsPresent raises a known revision to the present, as far as that is closed for
// the set, and records the result as returned.
func (r *Reader) towardsPresent(f *feed.Feed, set readSet, known int64) int64 {
	present := r.cfg.Feeds.Present()
	if present <= known {
		return known
	}
	at := max(known, min(present, set.closed(f)))
	r.cfg.Feeds.RecordReturned(at)
	return at
}
