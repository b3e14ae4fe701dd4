package wire

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Transient errors are retried. Invalid requests and permanent failures of the
// cluster are returned to the caller.
func TestIsTransient(t *testing.T) {
	for err, want := range map[error]bool{
		status.Error(codes.Unavailable, "gone"):                      true,
		status.Error(codes.DeadlineExceeded, "late"):                 true,
		status.Error(codes.Canceled, "cancelled"):                    true,
		context.DeadlineExceeded:                                     true,
		rpctypes.ErrGRPCRequestTooManyRequests:                       true,
		status.Error(codes.Unknown, "etcdserver: too many requests"): true, // as etcd sends it
		status.Error(codes.Unknown, "raft proposal dropped"):         true,
		status.Error(codes.Unknown, "anything"):                      false,
		rpctypes.ErrGRPCNoLeader:                                     true,
		rpctypes.ErrNoLeader:                                         true,
		rpctypes.ErrTimeout:                                          true,
		rpctypes.ErrAuthFailed:                                       false,
		rpctypes.ErrGRPCTimeout:                                      true,
		context.Canceled:                                             false,
		rpctypes.ErrGRPCNoSpace:                                      false,
		rpctypes.ErrGRPCCompacted:                                    false,
		rpctypes.ErrGRPCPermissionDenied:                             false,
		errors.New("anything"):                                       false,
		FinalError{Err: errors.New("it has failed"), Code: codes.FailedPrecondition}: false,
	} {
		require.Equal(t, want, IsTransient(err), "%v", err)
		require.Equal(t, want, IsTransient(fmt.Errorf("more: %w", err)), "%v", err)
		require.Equal(t, want, IsTransient(WithMember("ash", err)), "%v", err)
	}
	require.False(t, IsTransient(nil))
}
