package read

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// serializableRevision chooses the revision at which to serve a serializable range
// request, and the revision for its header. The header covers every revision that this
// process has returned. The coordinator is asked only if the request names a higher
// revision than the process knows of.
func (r *Reader) serializableRevision(
	ctx context.Context, f *feed.Feed, req *pb.RangeRequest,
) (at int64, header headerRevision, err error) {
	set := r.readSetOf(keyspace.RangeOf(req.Key, req.RangeEnd))
	if req.Revision <= 0 {
		at, err = r.chooseSerializable(ctx, f, set)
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
	return req.Revision, constant(r.raiseToPresent(f, set, r.cfg.Feeds.Known())), r.waitKnown(ctx, f, set, req.Revision)
}

func constant(rev int64) headerRevision {
	return func(context.Context) (int64, error) { return rev, nil }
}

// chooseSerializable returns the revision for a serializable read. That revision is closed for
// the read set, and is at or above every revision that this process returned before the call.
func (r *Reader) chooseSerializable(ctx context.Context, f *feed.Feed, set readSet) (int64, error) {
	// Known is the highest revision that callers may have seen, and Present normally equals it.
	// While the closed revision is stalled, as by a member that is down, Present follows the
	// highest stamp on any member instead, so that reads of healthy members do not stay stale. Read
	// Present before Known, so that present exceeds at only during such a stall.
	present := r.cfg.Feeds.Present()
	at := max(r.cfg.Feeds.Known(), 1) // Known is 0 until a member has joined the first feed.
	if present > at {
		r.waitCommittedClosed(ctx, f, set, present)
	}
	if err := r.waitKnown(ctx, f, set, at); err != nil {
		return 0, err
	}
	return r.raiseToPresent(f, set, max(at, f.Log.Closed())), nil
}

// presentWait limits the wait in waitCommittedClosed, because a full member or a lock that
// cannot be released may keep a revision from ever closing. It is long enough to raise the
// fence of a distant member.
const presentWait = 2 * time.Second

// waitCommittedClosed waits until a revision is closed for the read set: either the highest stamp
// that the set's members have committed, or the revision present, whichever is lower. It gives up
// after presentWait.
func (r *Reader) waitCommittedClosed(ctx context.Context, f *feed.Feed, set readSet, present int64) {
	var committed int64
	for _, m := range set.members() {
		committed = max(committed, f.Log.Position(m).Clock)
	}
	ctx, cancel := context.WithTimeout(ctx, presentWait)
	defer cancel()
	_ = r.waitKnown(ctx, f, set, min(present, committed)) // Ignore a timeout, because a serializable read may be stale.
}

// raiseToPresent lets a serializable read advance while the process's closed revision is stalled.
// It returns the highest revision that is closed for the read set and is not above Feeds.Present,
// the newest revision that the process can tell without the coordinator. The result is at least
// known. If Present is above known, it records the result as returned.
func (r *Reader) raiseToPresent(f *feed.Feed, set readSet, known int64) int64 {
	present := r.cfg.Feeds.Present()
	if present <= known {
		return known
	}
	at := max(known, min(present, set.closed(f)))
	r.cfg.Feeds.RecordReturned(at)
	return at
}
