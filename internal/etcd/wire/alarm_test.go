package wire

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestIsFull(t *testing.T) {
	for _, alarm := range []error{rpctypes.ErrGRPCNoSpace, rpctypes.ErrGRPCCorrupt} {
		for _, err := range []error{
			alarm, rpctypes.Error(alarm), WithMember("m", alarm), fmt.Errorf("again: %w", WithMember("m", alarm)),
			status.Error(codes.Unknown, rpctypes.ErrorDesc(alarm)), WithMember("m", status.Error(codes.Unknown, rpctypes.ErrorDesc(alarm))),
		} {
			require.True(t, IsFull(err), "%v", err)
		}
	}
	for _, err := range []error{nil, errors.New("x"), rpctypes.ErrGRPCRequestTooLarge, WithMember("m", rpctypes.ErrGRPCTimeout)} {
		require.False(t, IsFull(err), "%v", err)
	}
}
