package wire

import (
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// denial records that a cluster has rejected the client's user. Background work, such as the
// allocation of stamps, retries after such an error, because an operator may restore the
// permission. Without this record, the requests that wait for that work would time out without
// learning the cause.
type denial struct {
	err error
	at  time.Time
}

// noteDenial records the error of a read or a transaction, if it says that the client's login or
// permissions were rejected. Other requests do not count: a user who is not root is routinely
// denied Status and Compact.
func (g *gate) noteDenial(req any, err error) {
	switch req.(type) {
	case *pb.RangeRequest, *pb.TxnRequest:
	default:
		return
	}
	code := status.Code(err)
	known := rpctypes.Error(err)
	badLogin := errors.Is(known, rpctypes.ErrAuthFailed) || errors.Is(known, rpctypes.ErrUserEmpty)
	if badLogin || code == codes.PermissionDenied || code == codes.Unauthenticated {
		g.denied.Store(&denial{known, time.Now()})
	}
}

// Denial returns an error if the cluster has rejected the client's user in the last
// few seconds, and nil otherwise. It sends nothing. s must come from Only.
//
// The error has the code Unavailable, and mentions the rejection only in its text. Its purpose
// is to explain a timeout, after which a write may still commit. So callers must not mistake
// it for a rejection of their own request.
func (s *Servers) Denial() error {
	d := s.gate.denied.Load()
	if d == nil || time.Since(d.at) >= refusalMemory {
		return nil
	}
	return status.Error(codes.Unavailable, "the request was waiting while the cluster rejected this client: "+d.err.Error())
}
