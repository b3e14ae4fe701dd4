package directory_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// Some etcd versions restrict Status to root, and a few also restrict listing
// alarms. Neither denial makes a cluster unhealthy.
func TestAlarmsWithoutPermissionForStatus(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var raised []*pb.AlarmMember
		var denied error
		cli, stop, err := etcdfake.New(1).Dial(nil, grpc.WithChainUnaryInterceptor(
			func(_ context.Context, _ string, _, reply any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption) error {
				if resp, ok := reply.(*pb.AlarmResponse); ok {
					resp.Alarms = raised
					return denied
				}
				return rpctypes.ErrGRPCPermissionDenied
			}))
		require.NoError(t, err)
		defer stop()
		require.NoError(t, connectionOf(t, cli).Alarms(t.Context()))
		raised = []*pb.AlarmMember{{MemberID: 1, Alarm: pb.AlarmType_NOSPACE}}
		require.ErrorIs(t, connectionOf(t, cli).Alarms(t.Context()), rpctypes.ErrNoSpace)
		denied = rpctypes.ErrGRPCPermissionDenied
		require.NoError(t, connectionOf(t, cli).Alarms(t.Context()))
	})
}

func connectionOf(t *testing.T, cli *clientv3.Client) *directory.Conn {
	d := directory.New(directory.Config{Coordinator: cli})
	t.Cleanup(d.Close)
	return d.Of("ash", cli)
}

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
		require.NoError(t, connectionOf(t, cli).Alarms(ctx))
		require.EqualValues(t, 2, asked.Load())
	})
}
