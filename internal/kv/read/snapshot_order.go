package read

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// filtered reports whether req filters by revision.
func filtered(req *pb.RangeRequest) bool {
	return req.MinModRevision != 0 || req.MaxModRevision != 0 ||
		req.MinCreateRevision != 0 || req.MaxCreateRevision != 0
}

// filter removes, in place, the pairs that req's revision filters exclude.
func filter(kvs []*mvccpb.KeyValue, req *pb.RangeRequest) []*mvccpb.KeyValue {
	if !filtered(req) {
		return kvs
	}
	return slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool {
		return excluded(kv.ModRevision, req.MinModRevision, req.MaxModRevision) ||
			excluded(kv.CreateRevision, req.MinCreateRevision, req.MaxCreateRevision)
	})
}

// excluded reports whether rev is outside [low, high]. A bound of 0 is ignored.
func excluded(rev, low, high int64) bool {
	return (low != 0 && rev < low) || (high != 0 && rev > high)
}

// order sorts kvs, which must be in key order, as req specifies. Ties stay in
// key order.
func order(kvs []*mvccpb.KeyValue, req *pb.RangeRequest) {
	descend := req.SortOrder == pb.RangeRequest_DESCEND
	if req.SortTarget == pb.RangeRequest_KEY {
		if descend {
			slices.Reverse(kvs)
		}
		return
	}
	compare := comparator(req.SortTarget)
	slices.SortFunc(kvs, func(a, b *mvccpb.KeyValue) int {
		c := compare(a, b)
		if descend {
			c = -c
		}
		if c == 0 {
			c = bytes.Compare(a.Key, b.Key)
		}
		return c
	})
}

// comparator returns the ascending comparison for a sort target. Validation has
// already rejected unknown targets.
func comparator(target pb.RangeRequest_SortTarget) func(a, b *mvccpb.KeyValue) int {
	switch target {
	case pb.RangeRequest_VERSION:
		return func(a, b *mvccpb.KeyValue) int { return cmp.Compare(a.Version, b.Version) }
	case pb.RangeRequest_CREATE:
		return func(a, b *mvccpb.KeyValue) int { return cmp.Compare(a.CreateRevision, b.CreateRevision) }
	case pb.RangeRequest_MOD:
		return func(a, b *mvccpb.KeyValue) int { return cmp.Compare(a.ModRevision, b.ModRevision) }
	case pb.RangeRequest_VALUE:
		return func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Value, b.Value) }
	}
	return func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) }
}

// stripPairs removes the values, for a KeysOnly request. Like etcd 3.6, it keeps the
// lease. etcd 3.7 drops the lease too, but Vitess needs it to recognize a lock.
func stripPairs(kvs []*mvccpb.KeyValue) {
	for _, kv := range kvs {
		kv.Value = nil
	}
}
