package clock

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
)

func put(key string, value []byte) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: []byte(key), Value: value})
}

func valueIs(key string, value []byte) *pb.Compare { return request.ValueIs([]byte(key), value) }

func absent(key string) *pb.Compare { return request.Absent([]byte(key), nil) }

// readIfWritable returns a transaction that only runs read, but fails if etcd
// has no space for the record at key. A full etcd rejects any transaction that
// contains a put, even in a branch that is not taken.
func readIfWritable(key string, read *pb.RequestOp) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{absent(key), valueIs(key, nil)}, // never both true
		Success: []*pb.RequestOp{put(key, make([]byte, 128))},  // longer than any record
		Failure: []*pb.RequestOp{read},
	}
}

// readDigits and readRecords are the last operations of the clock's
// transactions. All requests share them.
var (
	readDigits = request.Range(&pb.RangeRequest{
		Key: []byte(digitPrefix), RangeEnd: []byte(digitEnd), KeysOnly: true,
	})
	readRecords = request.Range(&pb.RangeRequest{Key: []byte(clockPrefix), RangeEnd: []byte(clockEnd)})
)
