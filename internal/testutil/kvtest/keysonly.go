package kvtest

import (
	"slices"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// WithValues returns a copy of a request without KeysOnly, with which etcd 3.7 omits
// the leases. DropValues turns the copy's response into the response that etcd 3.6 gives
// to the original.
func WithValues[Request proto.Message](req Request) Request {
	req = proto.CloneOf(req)
	clearKeysOnly(req)
	return req
}

func clearKeysOnly(req proto.Message) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		if r != nil {
			r.KeysOnly = false
		}
	case *pb.TxnRequest:
		for _, op := range slices.Concat(r.GetSuccess(), r.GetFailure()) {
			clearKeysOnly(op.GetRequestRange())
			clearKeysOnly(op.GetRequestTxn())
		}
	}
}

// DropValues removes the values from resp wherever req has KeysOnly.
func DropValues(req, resp proto.Message) {
	switch r := resp.(type) {
	case *pb.RangeResponse:
		if req.(*pb.RangeRequest).GetKeysOnly() {
			for _, kv := range r.GetKvs() {
				kv.Value = nil
			}
		}
	case *pb.TxnResponse:
		ops := req.(*pb.TxnRequest).GetFailure()
		if r.GetSucceeded() {
			ops = req.(*pb.TxnRequest).GetSuccess()
		}
		for i, op := range r.GetResponses() {
			DropValues(ops[i].GetRequestRange(), op.GetResponseRange())
			DropValues(ops[i].GetRequestTxn(), op.GetResponseTxn())
		}
	}
}
