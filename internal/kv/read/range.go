package read

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// moment is what a range is read at.
type moment struct {
	at  int64              // a revision which is closed, or settled on the members that hold the range
	own []*mergedlog.Event // on top of it: what a transaction at the next revision wrote before this read
}

// rangeAt reads the snapshot at a moment. The request's own revision is ignored; the response has no header.
func (r *Reader) rangeAt(ctx context.Context, f *feed.Feed, req *pb.RangeRequest, when moment) (*pb.RangeResponse, error) {
	shown, answered := details(req)
	resp, err := r.pairsAt(ctx, f, req, when, shown, answered)
	if err == nil && req.KeysOnly {
		stripPairs(resp.Kvs, req.SortTarget)
	}
	return resp, err
}

// pairsAt is rangeAt for a caller that says what it needs: pairs have at least what answered says, and none of KeysOnly is done.
func (r *Reader) pairsAt(
	ctx context.Context, f *feed.Feed, req *pb.RangeRequest, when moment, shown, answered detail,
) (*pb.RangeResponse, error) {
	key, end, empty := req.Key, req.RangeEnd, false
	if len(end) > 0 {
		key, end, empty = translate.ClipReserved(key, end)
	}
	if empty {
		return selectPairs(req, nil)
	}
	if len(end) == 0 && !req.CountOnly && (answered == detailValues || !r.cfg.Cache.Has(key)) {
		shown, answered = detailValues, detailValues // to ask twice would cost more than the value
	}
	native := rangeCopy(req, key, end)
	b := r.newBases(f, r.cfg.Ring.MembersOf(key, end), when, shown, answered)
	for try := 1; ; try++ {
		resp, err := b.read(ctx, native, when.own)
		again, err := r.behind(ctx, f, b.members, when.at, try, err)
		if !again {
			return resp, f.OrEnd(err)
		}
	}
}

// behindTries bounds the attempts of a read that compactions by other processes overtake.
const behindTries = 3

// behind reports whether a read at a revision is to be tried again: a member refused it as compacted, but the meta cluster still allows it. Revisions
// of the member that hold no stamp, like those that change leases and fences, say nothing of it: another process may have compacted
// up to one of them that this one had not seen. Then it has by the time this returns. Otherwise the error is the read's, or why that could not be found out.
func (r *Reader) behind(ctx context.Context, f *feed.Feed, members []int, at int64, try int, err error) (again bool, _ error) {
	if !errors.Is(err, rpctypes.ErrGRPCCompacted) || try == behindTries {
		return false, err
	}
	ctx, cancel := r.cfg.Life.WithContext(ctx)
	defer cancel()
	if err := r.catchUp(ctx); err != nil {
		return false, err
	}
	if at < r.cfg.Feeds.Compacted.Load() {
		return false, err
	}
	for _, i := range members {
		rev, err := member.WhenBack(ctx, r.cfg.Life, func() (int64, error) { return r.cfg.Members[i].Revision(ctx) })
		if err == nil {
			err = f.Log.WaitReached(ctx, i, rev)
		}
		if err != nil {
			return false, err
		}
	}
	return true, nil
}

func rangeCopy(req *pb.RangeRequest, key, end []byte) *pb.RangeRequest {
	return &pb.RangeRequest{
		Key: key, RangeEnd: end, Limit: req.Limit, SortOrder: req.SortOrder, SortTarget: req.SortTarget, KeysOnly: req.KeysOnly, CountOnly: req.CountOnly,
		MinModRevision: req.MinModRevision, MaxModRevision: req.MaxModRevision, MinCreateRevision: req.MinCreateRevision, MaxCreateRevision: req.MaxCreateRevision,
	}
}
