package wire_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

var errDown = status.Error(codes.Unavailable, "down")

// RetryTransient retries only transient errors.
func TestRetryTransient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for name, tt := range map[string]struct {
			err   error
			again bool
		}{
			"unavailable":       {errDown, true},
			"named":             {wire.WithMember("a", errDown), true},
			"deadline":          {status.FromContextError(context.DeadlineExceeded).Err(), true},
			"canceled":          {status.FromContextError(context.Canceled).Err(), true},
			"own deadline":      {context.DeadlineExceeded, true},
			"too many requests": {rpctypes.ErrGRPCRequestTooManyRequests, true},
			"compacted":         {rpctypes.ErrGRPCCompacted, false},
			"no space":          {rpctypes.ErrGRPCNoSpace, false},
			"own":               {errors.New("odd"), false},
		} {
			calls := 0
			v, err := wire.RetryTransient(t.Context(), func(context.Context) (int, error) {
				if calls++; calls < 4 {
					return 0, tt.err
				}
				return calls, nil
			})
			if tt.again {
				require.NoError(t, err, name)
				require.Equal(t, 4, v, name)
			} else {
				require.Equal(t, tt.err, err, name)
				require.Equal(t, 1, calls, name)
			}
		}
	})
}

// If the context ends the retries, the member's error is returned, not the
// context's.
func TestRetryTransientReturnsMemberError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := wire.RetryTransient(ctx, func(ctx context.Context) (int, error) {
			if deadline, _ := ctx.Deadline(); time.Until(deadline) > time.Second {
				return 0, errDown
			}
			<-ctx.Done()
			return 0, status.FromContextError(ctx.Err()).Err()
		})
		require.ErrorIs(t, err, errDown)
		require.Equal(t, codes.Unavailable, status.Code(err))
	})
}

func TestOnlyUnlessRefusedGivesUpOnAnotherEtcd(t *testing.T) {
	refused := wire.WithMember("a", &wire.RefusedError{Finding: "is another etcd"})
	require.True(t, wire.WhileTransient.Retryable(refused))
	require.False(t, wire.UnlessRefused.Retryable(refused))
	require.True(t, wire.UnlessRefused.Retryable(errDown))
	require.False(t, wire.UnlessRefused.Retryable(rpctypes.ErrGRPCNoSpace))
}
