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

func TestFull(t *testing.T) {
	for _, alarm := range []error{rpctypes.ErrGRPCNoSpace, rpctypes.ErrGRPCCorrupt} {
		for _, err := range []error{
			alarm, rpctypes.Error(alarm), Name("m", alarm), fmt.Errorf("again: %w", Name("m", alarm)),
			status.Error(codes.Unknown, rpctypes.ErrorDesc(alarm)), Name("m", status.Error(codes.Unknown, rpctypes.ErrorDesc(alarm))),
		} {
			require.True(t, Full(err), "%v", err)
		}
	}
	for _, err := range []error{nil, errors.New("x"), rpctypes.ErrGRPCRequestTooLarge, Name("m", rpctypes.ErrGRPCTimeout)} {
		require.False(t, Full(err), "%v", err)
	}
}
