package wire

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestOnlySizesAreTooLarge(t *testing.T) {
	for err, want := range map[error]bool{
		rpctypes.ErrGRPCRequestTooLarge: true,
		rpctypes.ErrGRPCTooManyOps:      true,
		status.Error(codes.ResourceExhausted, "grpc: received message larger than max (3 vs. 2)"): true,
		rpctypes.ErrGRPCNoSpace:                false,
		rpctypes.ErrGRPCRequestTooManyRequests: false,
		rpctypes.ErrGRPCNoLeader:               false,
	} {
		require.Equal(t, want, TooLarge(WithMember("a", err)), err)
	}
}

func TestHalveSendsEachItemOnceAndInOrder(t *testing.T) {
	items := []int{1, 2, 3, 4, 5, 6, 7}
	var sent [][]int
	accept := func(most, never int) func([]int) error {
		sent = nil
		return func(part []int) error {
			if len(part) > most || slices.Contains(part, never) {
				return rpctypes.ErrGRPCRequestTooLarge
			}
			sent = append(sent, part)
			return nil
		}
	}
	require.NoError(t, Halve(items, accept(3, 0)))
	require.Equal(t, [][]int{{1, 2, 3}, {4, 5, 6}, {7}}, sent)
	require.ErrorIs(t, Halve(items, accept(7, 5)), rpctypes.ErrGRPCRequestTooLarge)
	require.Equal(t, items[:4], slices.Concat(sent...))
}
