package connect

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

func TestTimedOut(t *testing.T) {
	ofMember := wire.WithMember("birch", status.FromContextError(context.Canceled).Err())
	layered := fmt.Errorf("%w (last error: %w) (%w)", context.Canceled, ofMember, context.DeadlineExceeded)
	err := TimedOut("opening", "advice", layered)
	require.EqualError(t, err, "timed out while opening: metaetcd: member birch: no response; advice")
	require.ErrorIs(t, err, context.DeadlineExceeded, "serve retries after a timeout")
	require.Equal(t, err, TimedOut("an outer step", "other advice", err))
	require.Equal(t, context.Canceled, TimedOut("opening", "advice", context.Canceled))
	require.NoError(t, TimedOut("opening", "advice", nil))
}
