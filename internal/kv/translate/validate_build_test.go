package translate

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// This file has helpers that build transactions.

// Short names keep the tables readable.
var del, get, nested, then = kvtest.Delete, kvtest.Get, request.Txn, kvtest.Txn

func put(key string) *pb.RequestOp { return kvtest.Put(key, "") }

func otherwise(ops ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Failure: ops} }

func either(success, failure []*pb.RequestOp) *pb.TxnRequest {
	return &pb.TxnRequest{Success: success, Failure: failure}
}

func ops(ops ...*pb.RequestOp) []*pb.RequestOp { return ops }

func compare(key, end string) *pb.Compare {
	return &pb.Compare{Key: []byte(key), RangeEnd: []byte(end)}
}

func when(cmps ...*pb.Compare) *pb.TxnRequest { return &pb.TxnRequest{Compare: cmps} }
