package request

import (
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// AllOps yields the operations on all branches of a transaction, at any depth.
func AllOps(txn *pb.TxnRequest) iter.Seq[*pb.RequestOp] {
	return func(yield func(*pb.RequestOp) bool) { yieldOps(txn, yield) }
}

func yieldOps(txn *pb.TxnRequest, yield func(*pb.RequestOp) bool) bool {
	for _, branch := range [][]*pb.RequestOp{txn.GetSuccess(), txn.GetFailure()} {
		for _, op := range branch {
			if !yield(op) || !yieldOps(op.GetRequestTxn(), yield) {
				return false
			}
		}
	}
	return true
}

// Writes reports whether a transaction may change anything.
func Writes(t *pb.TxnRequest) bool {
	for op := range AllOps(t) {
		if op.GetRequestPut() != nil || op.GetRequestDeleteRange() != nil {
			return true
		}
	}
	return false
}

// Nesting returns a transaction without compares that runs nested transactions. If one
// of them has a put, a full etcd refuses it. Some releases, such as 3.6.8 and 3.7.0, charge
// their quota only for puts at the top level, so it has one on the branch that is never taken.
func Nesting(txns []*pb.RequestOp) *pb.TxnRequest {
	outer := &pb.TxnRequest{Success: txns}
	for op := range AllOps(outer) {
		if put := op.GetRequestPut(); put != nil {
			outer.Failure = []*pb.RequestOp{Put(&pb.PutRequest{Key: put.Key})}
			break
		}
	}
	return outer
}
