package wire

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Passing reports whether an error says nothing of the request itself: the cluster, or the one server that was asked, did not answer
// it, or not in time. The same request may be answered a moment later, or by another server. What writes may have been carried out
// nevertheless.
func Passing(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		return true
	}
	var answer interface{ GRPCStatus() *status.Status }
	if errors.As(err, &answer) {
		switch answer.GRPCStatus().Message() { // etcd's servers send both with the code Unknown
		case rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests), "raft proposal dropped": // the latter while a leader hands over
			return true
		}
	}
	return errors.Is(err, context.DeadlineExceeded)
}
