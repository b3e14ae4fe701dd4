package lease

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

func getOp(key, end []byte) *pb.RequestOp {
	return request.Range(&pb.RangeRequest{Key: key, RangeEnd: end})
}

func countOp(key, end []byte) *pb.RequestOp {
	return request.Range(&pb.RangeRequest{Key: key, RangeEnd: end, CountOnly: true})
}

func putOp(key, value []byte, lease int64) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: key, Value: value, Lease: lease})
}

func deleteOp(key []byte) *pb.RequestOp {
	return request.Delete(&pb.DeleteRangeRequest{Key: key})
}

// ifHolds returns a nested transaction that runs ops if cs hold. In a failure
// branch, it shows whether cs or another compare caused the failure.
func ifHolds(cs []*pb.Compare, ops ...*pb.RequestOp) []*pb.RequestOp {
	return []*pb.RequestOp{request.Txn(&pb.TxnRequest{Compare: cs, Success: ops})}
}

// nestedResponse returns the response to ifHolds, or errEpoch if its compares
// failed.
func nestedResponse(resp *pb.TxnResponse) (*pb.TxnResponse, error) {
	if t := resp.Responses[0].GetResponseTxn(); t.GetSucceeded() {
		return t, nil
	}
	return nil, errEpoch
}
