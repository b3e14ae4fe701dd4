package topology

import (
	"bytes"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// KeysFrom returns a position for FindForeignKey.
func KeysFrom(key []byte) *request.Cursor { return request.NewCursor(keyspace.RangeOf(key, []byte{0})) }

// FindForeignKey checks one page of a member's user keys for a key that metaetcd did
// not write: it belongs on another member, or its value has no header. The page
// begins at the cursor at, which is not modified, or at the first key if at is nil.
// next is where to continue. It does not pass a foreign key, and is nil after the
// last page.
//
// Stored values begin with a stamp, so the member can compare them without sending them.
// It still loads them, which limits the page. A foreign value that happens to begin like
// a stamp is not detected.
func FindForeignKey(
	ctx context.Context, kv pb.KVClient, owned func(key []byte) bool, at *request.Cursor,
) (foreign []byte, next *request.Cursor, err error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	if at == nil {
		at = KeysFrom([]byte(format.FirstUserKey))
	}
	key, end := at.Next()
	page, err := kv.Range(ctx, &pb.RangeRequest{Key: key, RangeEnd: end, KeysOnly: true, Limit: wire.MaxScanValues, Serializable: true})
	if err != nil {
		return nil, at, err
	}
	for _, k := range page.Kvs {
		if !owned(k.Key) {
			return k.Key, at, nil
		}
	}
	if foreign, err = findHeaderless(ctx, kv, page.Kvs); foreign != nil || err != nil {
		return foreign, at, err
	}
	next = at.Clone()
	if !next.Advance(page) {
		return nil, nil, nil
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
