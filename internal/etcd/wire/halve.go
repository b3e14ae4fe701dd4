package wire

import (
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// TooLarge reports whether a request or its response exceeded a limit on bytes or on
// operations, so that its parts might succeed. A request just above
// --max-request-bytes gets etcd's own error, and a much larger request gets
// ResourceExhausted from gRPC or a proxy. A member that is full or overloaded also
// returns ResourceExhausted, but splitting the request would not help then.
func TooLarge(err error) bool {
	return errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) || errors.Is(err, rpctypes.ErrGRPCTooManyOps) ||
		(status.Code(err) == codes.ResourceExhausted && !IsFull(err) && !IsTransient(err))
}

// Halve passes items to send in order, at first all in one call. Whenever send fails with an error
// that matches TooLarge, Halve continues with parts of half the length. It stops and returns the
// error if send fails for another reason, or if a single item is too large.
func Halve[T any](items []T, send func(part []T) error) error {
	for limit := len(items); len(items) > 0; {
		n := min(limit, len(items))
		err := send(items[:n])
		switch {
		case n > 1 && TooLarge(err):
			limit = n / 2
		case err != nil:
			return err
		default:
			items = items[n:]
		}
	}
	return nil
}
