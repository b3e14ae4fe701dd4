package engine

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// One hanging server does not make a cluster unavailable. Another server
// reports the alarms.
func TestAlarmsSkipUnresponsiveServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var asked atomic.Int32
		cli, stop, err := etcdfake.New(1).Dial(nil, grpc.WithChainUnaryInterceptor(
			func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				if asked.Add(1) == 1 {
					<-ctx.Done()
				}
				return invoke(ctx, method, req, reply, cc, opts...)
			}))
		require.NoError(t, err)
		defer stop()
		cli.SetEndpoints("http://hangs", "http://responds")
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.NoError(t, alarms(ctx, "ash", connectionOf(cli)))
		require.EqualValues(t, 2, asked.Load())
	})
}
