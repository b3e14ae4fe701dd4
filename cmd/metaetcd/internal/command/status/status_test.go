package status

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// etcd 3.6.0 to 3.6.11 permit Status only to root. Such a server is up, and its
// alarms are still shown.
func TestStatusWithoutRoot(t *testing.T) {
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	require.NoError(t, cluster.Client(t).Close())
	member := cluster.Members[0]
	fs := pflag.NewFlagSet("status", pflag.ContinueOnError)
	flags, output := connect.AddFlags(fs), cli.AddOutputFlag(fs)
	require.NoError(t, fs.Parse([]string{
		"--coordinator=http://" + cluster.Coordinator.Endpoint(), "--member=" + member.Name() + "=http://" + member.Endpoint(), "--dial-timeout=1m",
	}))
	flags.DialOptions = []grpc.DialOption{grpc.WithChainUnaryInterceptor(
		func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			if method == pb.Maintenance_Status_FullMethodName {
				return rpctypes.ErrGRPCPermissionDenied
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		})}
	var out strings.Builder
	require.NoError(t, show(t.Context(), flags, output, &out, io.Discard))
	require.Equal(t, 2, strings.Count(out.String(), ", up, ?, ?, ?, ?, "), out.String())
	require.Equal(t, 3, strings.Count(out.String(), "\n"), "the meta cluster has its row")

	_, err := pb.NewMaintenanceClient(member.DirectClient(t).ActiveConnection()).Alarm(t.Context(),
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
	require.NoError(t, err)
	require.ErrorContains(t, show(t.Context(), flags, output, &out, io.Discard), "NOSPACE")
}
