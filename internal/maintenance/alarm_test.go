package maintenance

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// fullCluster returns a cluster with a leader and the alarm NOSPACE. Disarming it returns refusal.
func fullCluster(t *testing.T, name string, refusal error) Cluster {
	server := etcdfake.New(1)
	server.SetFull(true)
	cli, stop, err := server.Dial(nil, grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		if alarm, _ := req.(*pb.AlarmRequest); alarm.GetAction() == pb.AlarmRequest_DEACTIVATE && refusal != nil {
			return refusal
		}
		err := invoke(ctx, method, req, reply, cc, opts...)
		if status, ok := reply.(*pb.StatusResponse); ok {
			status.Leader = status.Header.GetMemberId()
		}
		return err
	}))
	require.NoError(t, err)
	t.Cleanup(stop)
	servers := wire.NewServers(syncutil.NewStopper(t.Context()), cli, func(*wire.RefusedError) {})
	t.Cleanup(servers.Close)
	return Cluster{Member: name, Servers: servers}
}

// One alarm of a process stands for the alarms of all clusters.
func TestDisarmingFailsIfOneClusterKeepsItsAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		id := NewMemberID()
		clusters := []Cluster{fullCluster(t, "ash", nil)}
		s := &Service{
			Clusters: func() []Cluster { return clusters },
			Err:      func() error { return nil },
			Header:   func(context.Context) *pb.ResponseHeader { return &pb.ResponseHeader{MemberId: id} },
			Logger:   zap.NewNop(),
		}
		disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: id, Alarm: pb.AlarmType_NOSPACE}
		resp, err := s.Alarm(t.Context(), disarm)
		require.NoError(t, err)
		require.Len(t, resp.Alarms, 1)

		clusters = append(clusters, fullCluster(t, "birch", rpctypes.ErrGRPCPermissionDenied))
		_, err = s.Alarm(t.Context(), disarm)
		require.ErrorContains(t, err, "birch")
	})
}
