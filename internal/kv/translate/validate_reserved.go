package translate

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// ErrReservedKey rejects a request for a single key that begins with byte 0x00.
// A gRPC service can return it unchanged.
var ErrReservedKey error = ClientError{
	codes.InvalidArgument, "metaetcd: key is reserved: names that begin with byte 0x00 are metaetcd's own",
}

// ClientError is an error for a request that metaetcd rejects although etcd would accept it. Like
// rpctypes.EtcdError, it is a comparable value with a gRPC status.
type ClientError struct {
	code codes.Code
	desc string
}

// Error returns the text, without the gRPC code.
func (e ClientError) Error() string { return e.desc }

// Code returns the gRPC code, as rpctypes.EtcdError does.
func (e ClientError) Code() codes.Code { return e.code }

// GRPCStatus returns the status that a gRPC server sends for the error.
func (e ClientError) GRPCStatus() *status.Status { return status.New(e.code, e.desc) }

// reserved returns ErrReservedKey if key and end name a single reserved key.
func reserved(key, end []byte) error {
	if len(end) == 0 && len(key) > 0 && key[0] == format.Reserved {
		return ErrReservedKey
	}
	return nil
}

// checkReserved returns ErrReservedKey if a compare or an operation of a valid transaction names
// a single reserved key.
func checkReserved(r *pb.TxnRequest) error {
	for _, c := range r.GetCompare() {
		if err := reserved(c.Key, c.RangeEnd); err != nil {
			return err
		}
	}
	for _, branch := range branches(r) {
		for _, op := range branch {
			if err := checkReservedOp(op); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkReservedOp(op *pb.RequestOp) error {
	switch o := op.Request.(type) {
	case *pb.RequestOp_RequestRange:
		return reserved(o.RequestRange.Key, o.RequestRange.RangeEnd)
	case *pb.RequestOp_RequestPut:
		return reserved(o.RequestPut.Key, nil)
	case *pb.RequestOp_RequestDeleteRange:
		return reserved(o.RequestDeleteRange.Key, o.RequestDeleteRange.RangeEnd)
	case *pb.RequestOp_RequestTxn:
		return checkReserved(o.RequestTxn)
	}
	return nil
}

var firstUserKey = []byte(format.FirstUserKey)

// ClipReserved restricts an etcd range to user keys. If empty is true, the
// range holds no user key, and k and e are meaningless. The result follows
// etcd's convention: an empty end means a single key, and {0} means no upper
// bound. It may alias the arguments.
func ClipReserved(key, end []byte) (k, e []byte, empty bool) {
	r := keyspace.RangeOf(key, end).Above(firstUserKey)
	return r.Key, r.End, r.Empty()
}
