package request

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Get returns an operation that reads one key.
func Get(key string) *pb.RequestOp { return Range(&pb.RangeRequest{Key: []byte(key)}) }

// Set returns an operation that puts one key.
func Set(key string, value []byte) *pb.RequestOp {
	return Put(&pb.PutRequest{Key: []byte(key), Value: value})
}

// Found returns the first pair that a read has found, or nil.
func Found(r *pb.ResponseOp) *mvccpb.KeyValue {
	for _, kv := range r.GetResponseRange().GetKvs() {
		return kv
	}
	return nil
}
