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

// roomFor is read, but fails where a record could not be put: an etcd that is out of space refuses whatever has a put, also one that never runs.
func roomFor(key string, read *pb.RequestOp) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{absent(key), valueIs(key, nil)}, // never both
		Success: []*pb.RequestOp{put(key, make([]byte, 128))},  // longer than any record
		Failure: []*pb.RequestOp{read},
	}
}

// readDigits and readRecords end the clock's transactions. They are shared by all requests.
var (
	readDigits = request.Range(&pb.RangeRequest{
		Key: []byte(digitPrefix), RangeEnd: []byte(digitEnd), KeysOnly: true,
	})
	readRecords = request.Range(&pb.RangeRequest{Key: []byte(clockPrefix), RangeEnd: []byte(clockEnd)})
)
