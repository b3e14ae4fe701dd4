package wire

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// IsTransient reports whether err is a timeout, a cancellation, an overload or
// an unavailable server. The same request may succeed later or on another
// server. A write may already have been applied.
func IsTransient(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		return true
	}
	var reply interface{ GRPCStatus() *status.Status }
	if errors.As(err, &reply) {
		switch reply.GRPCStatus().Message() { // etcd sends both with the code Unknown
		case rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests), "raft proposal dropped":
			// the latter during a leadership transfer
			return true
		}
	}
	return errors.Is(err, context.DeadlineExceeded)
}
