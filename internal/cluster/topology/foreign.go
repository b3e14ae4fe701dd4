package topology

import (
	"bytes"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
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
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := kv.Range(ctx, &pb.RangeRequest{
		Key:          from,
		RangeEnd:     []byte{0},
		KeysOnly:     true,
		Limit:        n,
		Serializable: true,
	})
	if err != nil {
		return nil, nil, err
	}
	for _, k := range resp.Kvs {
		if !owned(k.Key) {
			return k.Key, from, nil
		}
	}
	if foreign, err = findHeaderless(ctx, kv, resp.Kvs); foreign != nil || err != nil {
		return foreign, from, err
	}
	next = []byte(format.FirstUserKey)
	if resp.More {
		next = after(resp.Kvs[len(resp.Kvs)-1].Key)
	}
	return nil, next, nil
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
