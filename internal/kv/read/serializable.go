package read

import (
	"context"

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
	known := r.cfg.Feeds.Known()
	if req.Revision > known {
		if err := r.checkRevision(ctx, f, set, req.Revision); err != nil {
			return 0, nil, WrapIfRequested(err, true)
		}
		known = r.cfg.Feeds.Known()
	}
	if req.Revision < r.cfg.Feeds.Compacted.Load() {
		return 0, nil, WrapIfRequested(rpctypes.ErrGRPCCompacted, true)
	}
	return req.Revision, constant(known), r.waitKnown(ctx, f, set, req.Revision)
}

func constant(rev int64) headerRevision {
	return func(context.Context) (int64, error) { return rev, nil }
}

// serialize returns a revision that covers every revision returned before the
// call and is closed for the set.
func (r *Reader) serialize(ctx context.Context, f *feed.Feed, set readSet) (int64, error) {
	at := r.cfg.Feeds.Known()
	if err := r.waitKnown(ctx, f, set, at); err != nil {
		return 0, err
	}
	return max(at, f.Log.Closed()), nil
}
