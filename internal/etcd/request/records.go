package request

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Get returns an operation that reads one key.
func Get(key string) *pb.RequestOp { return Range(&pb.RangeRequest{Key: []byte(key)}) }

// Set returns an operation that puts one key.
func Set[K string | []byte](key K, value []byte) *pb.RequestOp {
	return Put(&pb.PutRequest{Key: []byte(key), Value: value})
}

// TrialPut returns a transaction that writes nothing, but that an etcd refuses if it
// has an alarm or no room for a record. Its put is on a branch that is never taken.
func TrialPut(key string) *pb.TxnRequest {
	const recordBytes = 128 // more than a fence or a record of the clock
	return &pb.TxnRequest{
		Compare: []*pb.Compare{Absent([]byte(key), nil), ValueIs([]byte(key), nil)}, // never both
		Success: []*pb.RequestOp{Set(key, make([]byte, recordBytes))},
	}
}

// Found returns the first pair that a read has found, or nil.
func Found(r *pb.ResponseOp) *mvccpb.KeyValue {
	for _, kv := range r.GetResponseRange().GetKvs() {
		return kv
	}
	return nil
}
