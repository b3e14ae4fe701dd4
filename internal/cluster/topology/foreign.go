package topology

import (
	"bytes"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// FindForeignKey checks n user keys of a member, starting at from, for one that
// metaetcd did not write: it belongs on another member, or its value has no
// header. next is where to continue, and wraps around after the last key.
//
// Stored values begin with a stamp, so the member can compare them without
// sending them. A foreign value that happens to begin like a stamp is not
// detected.
func FindForeignKey(
	ctx context.Context, kv pb.KVClient, owned func(key []byte) bool, from []byte, n int64,
) (foreign, next []byte, err error) {
	foreign, s, err := Scan{From: from, end: allKeysEnd}.Next(ctx, kv, owned, n)
	return foreign, s.From, err
}

// allKeysEnd is the range end that stands for no upper bound.
var allKeysEnd = []byte{0}

// lookAhead is the number of a Scan's steps that one unbounded request serves.
// With half a million keys, that request blocks a member's writes for over
// 100 ms (bench/fleet).
const lookAhead = 32

// Scan is a position in a repeated search for foreign keys.
//
// etcd counts all keys of a range, whatever its limit, and takes no writes
// meanwhile. So a step that knows no bound finds one for those that follow.
type Scan struct {
	From []byte
	end  []byte // the bound, or nil
}

// Next is like [FindForeignKey], but checks fewer than n keys if it reaches the
// bound.
func (s Scan) Next(
	ctx context.Context, kv pb.KVClient, owned func(key []byte) bool, n int64,
) (foreign []byte, next Scan, err error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	req := &pb.RangeRequest{Key: s.From, RangeEnd: s.end, KeysOnly: true, Limit: n, Serializable: true}
	if s.end == nil {
		req.RangeEnd, req.Limit = allKeysEnd, lookAhead*n
	}
	resp, err := kv.Range(ctx, req)
	if err != nil {
		return nil, s, err
	}
	if s.end == nil && resp.More {
		s.end = after(resp.Kvs[len(resp.Kvs)-1].Key)
	} else {
		s.end = req.RangeEnd
	}
	kvs := resp.Kvs[:min(int64(len(resp.Kvs)), n)]
	for _, k := range kvs {
		if !owned(k.Key) {
			return k.Key, s, nil
		}
	}
	if foreign, err = findHeaderless(ctx, kv, kvs); foreign != nil || err != nil {
		return foreign, s, err
	}
	switch {
	case resp.More || len(kvs) < len(resp.Kvs):
		return nil, Scan{From: after(kvs[len(kvs)-1].Key), end: s.end}, nil
	case bytes.Equal(s.end, allKeysEnd):
		return nil, Scan{From: []byte(format.FirstUserKey)}, nil
	}
	return nil, Scan{From: s.end}, nil
}

// findHeaderless bisects consecutive keys for one whose value has no header. It
// returns nil if there is none.
func findHeaderless(ctx context.Context, kv pb.KVClient, kvs []*mvccpb.KeyValue) ([]byte, error) {
	if len(kvs) == 0 {
		return nil, nil
	}
	first, end := kvs[0].Key, after(kvs[len(kvs)-1].Key)
	above, below := request.ValueAbove(first,
		format.Number(0)), request.ValueBelow(first, format.Number(format.StampLimit))
	above.RangeEnd, below.RangeEnd = end, end
	resp, err := kv.Txn(ctx, &pb.TxnRequest{Compare: []*pb.Compare{above, below}})
	if err != nil || resp.Succeeded {
		return nil, err
	}
	if len(kvs) > 1 {
		half := len(kvs) / 2
		if key, err := findHeaderless(ctx, kv, kvs[:half]); key != nil || err != nil {
			return key, err
		}
		return findHeaderless(ctx, kv, kvs[half:])
	}
	found, err := kv.Range(ctx, &pb.RangeRequest{Key: first})
	if err != nil || len(found.Kvs) == 0 { // deleted meanwhile
		return nil, err
	}
	if _, _, bare := format.ParseHeader(found.Kvs[0].Value); bare == nil {
		return nil, nil
	}
	return first, nil
}

func after(key []byte) []byte { return append(bytes.Clone(key), 0) }
