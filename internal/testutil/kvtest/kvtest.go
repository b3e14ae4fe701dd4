// Package kvtest builds requests and finds keys for tests. It imports only the
// foundation packages, so in-package tests of any other package can use it.
package kvtest

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Bytes is a key or a value.
type Bytes interface{ string | []byte }

// Put returns an operation that puts value at key.
func Put[K, V Bytes](key K, value V) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: []byte(key), Value: []byte(value)})
}

// Delete returns an operation that deletes [key, end), or key if end is empty.
func Delete(key, end string) *pb.RequestOp {
	return request.Delete(&pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
}

// Get returns an operation that reads [key, end), or key if end is empty.
func Get(key, end string) *pb.RequestOp {
	return request.Range(&pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
}

// Txn returns a transaction that runs ops unconditionally.
func Txn(ops ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: ops} }

// PutTxn returns a transaction of one put.
func PutTxn[K, V Bytes](key K, value V) *pb.TxnRequest { return Txn(Put(key, value)) }

// LeasedPutTxn returns a transaction of one put that attaches key to lease.
func LeasedPutTxn(key, value string, lease int64) *pb.TxnRequest {
	return Txn(request.Put(&pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease}))
}

// DeleteTxn returns a transaction of one delete.
func DeleteTxn(key, end string) *pb.TxnRequest { return Txn(Delete(key, end)) }

// LateCommit returns a transaction that commits a key at revision 1, which is closed.
// Sent directly to a member, it stops every running process.
func LateCommit() *pb.TxnRequest {
	name := format.Name{Touch: format.TouchPut, Key: []byte("late")}
	mark := format.Mark{Stamp: 1, Kind: format.MarkCommitted, Names: []format.Name{name}}
	return Txn(Put(name.Key, format.Header{Stamp: 1, Create: 1}.Value(nil)), Put(format.KeyManifest, format.EncodeManifest(mark)))
}

// KeyOn returns the first key that KeysOn finds.
func KeyOn(r *keyspace.Ring, member int, pattern string) string {
	return KeysOn(r, member, 1, pattern)[0]
}

// KeysOn returns n keys that r places on member, made by formatting pattern
// with 0, 1, 2 and so on. No two share a slot until every slot of the member
// has a key.
func KeysOn(r *keyspace.Ring, member, n int, pattern string) (keys []string) {
	used := map[int]bool{}
	for i := 0; len(keys) < n; i++ {
		key := fmt.Sprintf(pattern, i)
		slot := r.Slot([]byte(key))
		if r.Owner(slot) == member && (!used[slot] || len(used) == len(r.SlotsOf(member))) {
			used[slot], keys = true, append(keys, key)
		}
	}
	return keys
}
