package translate

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// MaxTxnOps is etcd's default limit on the operations in one list of a
// transaction.
const MaxTxnOps = 128

// etcd returns these errors for RangeStream requests that it cannot serve. rpctypes does not
// export them.
var (
	errStreamOrder   = status.Error(codes.Unimplemented, "RangeStream does not support custom sort orders")
	errStreamFilters = status.Error(codes.Unimplemented, "RangeStream does not support revision filters")
)

// ValidateRange checks a request of KV.Range.
func ValidateRange(r *pb.RangeRequest) error {
	if err := checkRange(r); err != nil {
		return err
	}
	return reserved(r.GetKey(), r.GetRangeEnd())
}

// ValidateRangeStream checks a request of KV.RangeStream.
func ValidateRangeStream(r *pb.RangeRequest) error {
	if err := checkRange(r); err != nil {
		return err
	}
	if r.GetSortOrder() != pb.RangeRequest_NONE &&
		(r.GetSortTarget() != pb.RangeRequest_KEY || r.GetSortOrder() != pb.RangeRequest_ASCEND) {
		return errStreamOrder
	}
	if r.GetMinModRevision() != 0 || r.GetMaxModRevision() != 0 ||
		r.GetMinCreateRevision() != 0 || r.GetMaxCreateRevision() != 0 {
		return errStreamFilters
	}
	return reserved(r.GetKey(), r.GetRangeEnd())
}

// ValidatePut checks a request of KV.Put.
func ValidatePut(r *pb.PutRequest) error {
	if err := checkPut(r); err != nil {
		return err
	}
	return reserved(r.GetKey(), nil)
}

// ValidateDeleteRange checks a request of KV.DeleteRange.
func ValidateDeleteRange(r *pb.DeleteRangeRequest) error {
	if err := checkDelete(r); err != nil {
		return err
	}
	return reserved(r.GetKey(), r.GetRangeEnd())
}

// ValidateTxn checks a request of KV.Txn. Each list may have maxOps entries. A
// nested transaction gets maxOps minus the longest list of the enclosing one.
//
// Like the other Validate functions, it rejects what an etcd server would
// reject before running the request, with the same errors in the same order,
// and reproduces etcd's quirks (see checkOverlap). It then applies metaetcd's
// own rule that a single key must not be reserved. Ranges may include reserved
// keys, which ClipReserved removes. A nil message counts as an empty one, as it
// would on the wire.
func ValidateTxn(r *pb.TxnRequest, maxOps int) error {
	if err := checkTxn(r, maxOps); err != nil {
		return err
	}
	if err := checkOverlap(r); err != nil {
		return err
	}
	return checkReserved(r)
}

func checkRange(r *pb.RangeRequest) error {
	if len(r.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	if _, ok := pb.RangeRequest_SortOrder_name[int32(r.GetSortOrder())]; !ok {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	if _, ok := pb.RangeRequest_SortTarget_name[int32(r.GetSortTarget())]; !ok {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	return nil
}

func checkPut(r *pb.PutRequest) error {
	switch {
	case len(r.GetKey()) == 0:
		return rpctypes.ErrGRPCEmptyKey
	case r.GetIgnoreValue() && len(r.GetValue()) != 0:
		return rpctypes.ErrGRPCValueProvided
	case r.GetIgnoreLease() && r.GetLease() != 0:
		return rpctypes.ErrGRPCLeaseProvided
	}
	return nil
}

func checkDelete(r *pb.DeleteRangeRequest) error {
	if len(r.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	return nil
}

func checkTxn(r *pb.TxnRequest, maxOps int) error {
	longest := max(len(r.GetCompare()), len(r.GetSuccess()), len(r.GetFailure()))
	if longest > maxOps {
		return rpctypes.ErrGRPCTooManyOps
	}
	for _, c := range r.GetCompare() {
		if len(c.GetKey()) == 0 {
			return rpctypes.ErrGRPCEmptyKey
		}
	}
	for _, branch := range branches(r) {
		for _, op := range branch {
			if err := checkOp(op, maxOps-longest); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkOp(op *pb.RequestOp, maxOps int) error {
	switch o := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return checkRange(o.RequestRange)
	case *pb.RequestOp_RequestPut:
		return checkPut(o.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		return checkDelete(o.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		return checkTxn(o.RequestTxn, maxOps)
	}
	return rpctypes.ErrGRPCKeyNotFound
}

// branches returns the lists of operations of a transaction, in the order in
// which they are checked.
func branches(r *pb.TxnRequest) [2][]*pb.RequestOp {
	return [2][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()}
}
