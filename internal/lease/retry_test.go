package lease

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A request interrupted by the caller's context says nothing about the cluster,
// so the previous error is reported.
func TestRetryReportsErrorBeforeCancellation(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	asked := 0
	_, err := syncutil.Retry(ctx, retryTransient, func(ctx context.Context) (int, error) {
		if asked++; asked == 1 {
			return 0, status.Error(codes.Unavailable, "connection refused")
		}
		cancel()
		return 0, status.FromContextError(ctx.Err()).Err()
	})
	require.ErrorContains(t, err, "connection refused")
	require.ErrorIs(t, err, context.Canceled)
}
