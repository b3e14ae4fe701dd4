package syncutil

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// LastError chooses the error to report for a series of attempts under ctx. err
// is the latest failure, and last is the previous result of LastError. It
// returns err unless the end of ctx caused it, because such an error says
// nothing about the server.
func LastError(ctx context.Context, last, err error) error {
	if last == nil || ctx.Err() == nil || !isContextError(err) {
		return err
	}
	return last
}

func isContextError(err error) bool {
	switch status.Code(err) {
	case codes.Canceled, codes.DeadlineExceeded:
		return true
	}
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}
