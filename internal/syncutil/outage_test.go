package syncutil_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

func TestOutage(t *testing.T) {
	var o syncutil.Outage
	require.False(t, o.End())
	for range 2 {
		require.True(t, o.Begin())
		require.False(t, o.Begin())
		require.True(t, o.End())
		require.False(t, o.End())
	}
}

func TestOutages(t *testing.T) {
	var o syncutil.Outages[string]
	require.False(t, o.End("a"))
	for range 2 {
		require.True(t, o.Begin("a"))
		require.False(t, o.Begin("a"))
		require.False(t, o.Begin("b"), "it goes on")
		require.False(t, o.End("a"))
		require.False(t, o.End("c"))
		require.False(t, o.Begin("a"), "b has never ended")
		require.False(t, o.End("b"))
		require.True(t, o.End("a"))
		require.False(t, o.End("a"))
	}
}

// An earlier failure is more informative than an error caused by the end of the
// context.
func TestLastError(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	rejected, late := errors.New("refused"), status.Error(codes.DeadlineExceeded, "late")
	require.Equal(t, late, syncutil.LastError(ctx, rejected, late), "the attempt's own deadline")
	cancel()
	for _, cut := range []error{late, status.Error(codes.Canceled, "cut"), context.Canceled, context.DeadlineExceeded} {
		require.Equal(t, rejected, syncutil.LastError(ctx, rejected, cut))
		require.Equal(t, cut, syncutil.LastError(ctx, nil, cut), "nothing else is known")
	}
	other := status.Error(codes.Unavailable, "away")
	require.Equal(t, other, syncutil.LastError(ctx, rejected, other))
}
