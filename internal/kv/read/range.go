package read

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// readPoint says which state a read sees: a snapshot, plus any writes of the reading transaction.
type readPoint struct {
	at int64 // The range is read at this revision, which is closed for it.
	// own holds the earlier writes of the reading transaction, which commits at revision at+1. The
	// read must see them too.
	own []*mergedlog.Event
}

// rangeAt reads the snapshot at a readPoint. It ignores the request's own
// revision, and the response has no header.
func (r *Reader) rangeAt(
	ctx context.Context, f *feed.Feed, req *pb.RangeRequest, when readPoint,
) (*pb.RangeResponse, error) {
	baseDetail, resultDetail := details(req)
	resp, err := r.pairsAt(ctx, f, req, when, baseDetail, resultDetail)
	if err == nil && req.KeysOnly {
		stripPairs(resp.Kvs)
	}
	return resp, err
}

// pairsAt is like rangeAt, but the caller chooses how much of each pair is read. The members'
// bases are read at baseDetail, and the returned pairs have at least resultDetail. pairsAt does
// not remove the values for a KeysOnly request.
func (r *Reader) pairsAt(
	ctx context.Context, f *feed.Feed, req *pb.RangeRequest, when readPoint, baseDetail, resultDetail detail,
) (resp *pb.RangeResponse, err error) {
	err = f.At(ctx, when.at, func(ctx context.Context, v *feed.View) error {
		resp, err = r.pairsIn(ctx, v, req, when, baseDetail, resultDetail)
		return err
	})
	return resp, f.OrEnd(err)
}

// pairsIn implements pairsAt, given the view of the topology that was in force at the
// revision.
func (r *Reader) pairsIn(
	ctx context.Context, v *feed.View, req *pb.RangeRequest, when readPoint, baseDetail, resultDetail detail,
) (resp *pb.RangeResponse, err error) {
	if v.Past {
		when.own = withMembersIn(when.own, v.Ring)
	}
	key, end, empty := req.Key, req.RangeEnd, false
	if len(end) > 0 {
		key, end, empty = translate.ClipReserved(key, end)
	}
	if empty {
		return selectPairs(req, nil)
	}
	getsOneKey := len(end) == 0 && !req.CountOnly
	if getsOneKey && (resultDetail == detailValues || !v.Cache.Has(key)) {
		// Fetch the single key's value in the first request. That is cheaper than reading only the
		// key, and then sending a second request for its value or header.
		baseDetail, resultDetail = detailValues, detailValues
	}
	members := v.Ring.MembersOf(key, end)
	for try := 1; ; try++ {
		snaps, err := v.Snapshot(ctx, when.at, members, key, end)
		if err == nil {
			b := r.newBaseReader(v, when.at, members, snaps, baseDetail, resultDetail)
			resp, err = b.read(ctx, rangeCopy(req, key, end), when.own)
			// If a member has compacted the base, reconstruct it (rewind.go). But a
			// request that names a compacted revision must fail, as in etcd.
			if errors.Is(err, rpctypes.ErrGRPCCompacted) && req.Revision <= 0 && !v.Past {
				b.rewindWith = v.Log
				b.fresh = false
				resp, err = b.read(ctx, rangeCopy(req, key, end), when.own)
			}
		}
		if again, err := r.retryAfterCompaction(ctx, v, members, when.at, try, err); !again {
			return resp, err
		}
	}
}

// withMembersIn returns copies of a transaction's own writes in which each write names the
// member that ring assigns its key to. A read under an earlier topology needs them,
// because the keys may have moved since.
func withMembersIn(own []*mergedlog.Event, ring *keyspace.Ring) []*mergedlog.Event {
	own = slices.Clone(own)
	for i, ev := range own {
		moved := *ev
		moved.Member = ring.MemberOf(ev.Kv.Key)
		own[i] = &moved
	}
	return own
}

// maxCompactedAttempts limits the attempts of a read whose base is compacted by other
// processes again and again.
const maxCompactedAttempts = 3

// retryAfterCompaction reports whether to retry a read at the revision at, whose attempt number
// try has returned err. It returns true if a member returned ErrCompacted although the meta
// cluster has not compacted that revision. This happens when another process compacts up to a
// member revision that carries no stamp, such as a lease or fence update, before this process has
// seen that member revision. Before it returns true, the function waits for the log to catch up
// with the members. Otherwise it returns err, or the error that prevented the check.
func (r *Reader) retryAfterCompaction(
	ctx context.Context, v *feed.View, members []int, at int64, try int, err error,
) (again bool, _ error) {
	if !errors.Is(err, rpctypes.ErrGRPCCompacted) || try == maxCompactedAttempts || v.AnyCut(members) {
		return false, err
	}
	ctx, cancel := r.cfg.Stopper.WithContext(ctx)
	defer cancel()
	// Read the meta cluster's compacted revision from only one member, Config.Home. If that
	// member's record is stale, the read only makes some futile attempts, which is better than
	// waiting for all members.
	home := []*member.Member{r.cfg.Home}
	if err := member.ReadCompacted(ctx, home, func(rev int64) { r.cfg.Feeds.Compacted.Raise(rev) }); err != nil {
		return false, err
	}
	if at < r.cfg.Feeds.Compacted.Load() || v.Past {
		return false, err
	}
	for _, i := range members {
		rev, err := member.RetryRead(ctx, r.cfg.Stopper, func() (int64, error) { return v.Members[i].Revision(ctx) })
		if err == nil {
			err = v.Log.WaitReached(ctx, i, rev)
		}
		if err != nil {
			return false, err
		}
	}
	return true, nil
}

func rangeCopy(req *pb.RangeRequest, key, end []byte) *pb.RangeRequest {
	return &pb.RangeRequest{
		Key:               key,
		RangeEnd:          end,
		Limit:             req.Limit,
		SortOrder:         req.SortOrder,
		SortTarget:        req.SortTarget,
		KeysOnly:          req.KeysOnly,
		CountOnly:         req.CountOnly,
		MinModRevision:    req.MinModRevision,
		MaxModRevision:    req.MaxModRevision,
		MinCreateRevision: req.MinCreateRevision,
		MaxCreateRevision: req.MaxCreateRevision,
	}
}
