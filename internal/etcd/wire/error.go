package wire

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Error is the error of a request, together with the cluster that returned it.
// errors.Is matches the wrapped etcd error in both its gRPC and its clientv3 form. An
// Error has the same gRPC status as the error that it wraps.
type Error struct {
	Member string // Member is the member's name, or empty for the coordinator.
	Err    error  // Err is the error as the request returned it.
}

// WithMember adds the name of a cluster to err. An empty name means the coordinator. If err is nil
// or already names a cluster, it is returned unchanged. An error with a gRPC status becomes an
// *Error, and any other error gets the name only in its text.
func WithMember(member string, err error) error {
	if err == nil || errors.As(err, new(*Error)) {
		return err
	}
	e := &Error{Member: member, Err: err}
	if _, ok := status.FromError(err); !ok {
		return fmt.Errorf("%s: %w", errorPrefix(member), err)
	}
	return e
}

// ErrUnavailable reports that an operation was not done because a member is
// unavailable.
var ErrUnavailable = errors.New("it is unavailable")

// Unavailable returns ErrUnavailable with the member's name.
func Unavailable(member string) error {
	return fmt.Errorf("%s: %w", errorPrefix(member), ErrUnavailable)
}

func errorPrefix(member string) string {
	if member == "" {
		return "metaetcd: coordinator"
	}
	return "metaetcd: member " + member
}

func (e *Error) Error() string {
	text := errorPrefix(e.Member) + ": " + rpctypes.Error(e.Err).Error()
	if status.Code(e.Err) == codes.PermissionDenied {
		text += " (the user that its client logs in with needs readwrite on all keys, those that begin with byte 0 included; to compact, the role root)"
	}
	if errors.Is(e.Err, ErrInReserve) {
		text += " (only its space reserve is left: delete keys and compact, raise its --quota-backend-bytes, " +
			"or lower space-reserve, which is Config.SpaceReserve in Go)"
	}
	return text
}

// Unwrap returns the request's error. For an error that etcd defines, it also returns the
// rpctypes.EtcdError that clientv3 would report.
func (e *Error) Unwrap() []error {
	if known, ok := errors.AsType[rpctypes.EtcdError](rpctypes.Error(e.Err)); ok {
		return []error{e.Err, known}
	}
	return []error{e.Err}
}

// GRPCStatus implements the interface that package status looks for.
func (e *Error) GRPCStatus() *status.Status { return status.Convert(e.Err) }

// FinalError is an error that metaetcd itself raises, as opposed to one that a cluster
// returns. It has a code that gRPC clients do not retry.
type FinalError struct {
	Err  error
	Code codes.Code
}

func (e FinalError) Error() string { return e.Err.Error() }

// Unwrap returns the error.
func (e FinalError) Unwrap() error { return e.Err }

// GRPCStatus implements the interface that package status looks for.
func (e FinalError) GRPCStatus() *status.Status { return status.New(e.Code, e.Error()) }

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
		// Match these errors by their messages, because etcd sends both with the code Unknown.
		switch reply.GRPCStatus().Message() {
		case rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests), "raft proposal dropped":
			// Raft drops proposals during a leadership transfer.
			return true
		}
	} else if known, ok := errors.AsType[rpctypes.EtcdError](err); ok && known.Code() == codes.Unavailable {
		return true // clientv3 reports a failed login as an EtcdError, which has no gRPC status.
	}
	return errors.Is(err, context.DeadlineExceeded)
}
