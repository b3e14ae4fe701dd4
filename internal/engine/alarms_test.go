package engine

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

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
		require.NoError(t, alarms(t.Context(), "ash", connectionOf(cli)))
		raised = []*pb.AlarmMember{{MemberID: 1, Alarm: pb.AlarmType_NOSPACE}}
		require.ErrorIs(t, alarms(t.Context(), "ash", connectionOf(cli)), rpctypes.ErrNoSpace)
		denied = rpctypes.ErrGRPCPermissionDenied
		require.NoError(t, alarms(t.Context(), "ash", connectionOf(cli)))
	})
}

func connectionOf(cli *clientv3.Client) *connection {
	return newConnections(nil, Config{Coordinator: cli}).configuredCoordinator
}
