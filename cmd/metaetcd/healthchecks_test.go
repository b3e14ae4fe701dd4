package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// The usual health checks of etcd's clients give the same answers in the library
// and through serve, as one cluster after another stops.
func TestHealthChecksOfEtcdClients(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	server := startServing(t, append(flagsOf(cluster), "serve", "--listen-client-urls=http://127.0.0.1:0")...)
	library := cluster.Client(t).NewEtcdClient()
	require.Equal(t, connectivity.Ready, library.ActiveConnection().GetState())
	checkers := []healthChecker{newHealthChecker(t, library), newHealthChecker(t, dial(t, server.url))}

	for _, c := range checkers {
		c.requireHealth(grpc_health_v1.HealthCheckResponse_SERVING)
		st := c.requireLeader()
		require.Empty(t, st.Errors)
		require.Positive(t, st.DbSizeInUse)
		alarms, err := c.AlarmList(bounded(t))
		require.NoError(t, err)
		require.Empty(t, alarms.Alarms)
	}

	member := pb.NewMaintenanceClient(cluster.Members[0].Client(t).ActiveConnection())
	for _, c := range checkers {
		_, err := member.Alarm(bounded(t), &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
		require.NoError(t, err)
		require.Contains(t, strings.Join(c.requireLeader().Errors, "\n"), "NOSPACE")
		disarmed, err := c.AlarmDisarm(bounded(t), &clientv3.AlarmMember{})
		require.NoError(t, err)
		require.Len(t, disarmed.Alarms, 1)
	}

	cluster.Members[1].Stop()
	for _, c := range checkers {
		require.Contains(t, strings.Join(c.requireLeader().Errors, "\n"), cluster.Members[1].Name())
	}

	cluster.Coordinator.Stop()
	for _, c := range checkers {
		st, err := c.status()
		require.NoError(t, err)
		require.Zero(t, st.Leader)
		require.Contains(t, st.Errors, rpctypes.ErrNoLeader.Error())
		require.Greater(t, st.DbSizeQuota, st.DbSize, "of the member that responds")
		require.ErrorIs(t, c.listMembers(&pb.MemberListRequest{Linearizable: true}), rpctypes.ErrGRPCNoLeader)
		require.NoError(t, c.listMembers(&pb.MemberListRequest{}))
	}

	cluster.Members[0].Stop()
	for _, c := range checkers {
		c.requireHealth(grpc_health_v1.HealthCheckResponse_NOT_SERVING)
	}
	// Only the library gets this far: serve first needs a member to check the user.
	_, err := checkers[0].status()
	require.ErrorContains(t, err, "no etcd server responds")
	require.ErrorIs(t, checkers[0].listMembers(&pb.MemberListRequest{}), rpctypes.ErrGRPCNoLeader)
	_, err = library.AlarmList(bounded(t))
	require.ErrorContains(t, err, "coordinator")

	cluster.Coordinator.Start()
	for _, c := range checkers {
		c.requireHealth(grpc_health_v1.HealthCheckResponse_SERVING)
	}
	st, err := checkers[0].status()
	require.NoError(t, err)
	require.Zero(t, st.Leader, "no member has one")
}

// healthChecker is a client that also watches gRPC's health.
type healthChecker struct {
	*clientv3.Client
	t       *testing.T
	health  grpc_health_v1.HealthClient
	changes grpc_health_v1.Health_WatchClient
}

func newHealthChecker(t *testing.T, cli *clientv3.Client) healthChecker {
	health := grpc_health_v1.NewHealthClient(cli.ActiveConnection())
	changes, err := health.Watch(bounded(t), &grpc_health_v1.HealthCheckRequest{})
	require.NoError(t, err)
	return healthChecker{cli, t, health, changes}
}

// requireHealth waits for the next change of gRPC's health.
func (c healthChecker) requireHealth(want grpc_health_v1.HealthCheckResponse_ServingStatus) {
	c.t.Helper()
	changed, err := c.changes.Recv()
	require.NoError(c.t, err)
	require.Equal(c.t, want, changed.Status)
	checked, err := c.health.Check(bounded(c.t), &grpc_health_v1.HealthCheckRequest{})
	require.NoError(c.t, err)
	require.Equal(c.t, want, checked.Status)
}

func (c healthChecker) status() (*clientv3.StatusResponse, error) {
	return c.Status(bounded(c.t), c.Endpoints()[0])
}

// listMembers calls MemberList without clientv3's retries.
func (c healthChecker) listMembers(r *pb.MemberListRequest) error {
	_, err := pb.NewClusterClient(c.ActiveConnection()).MemberList(bounded(c.t), r)
	return err
}

func (c healthChecker) requireLeader() *clientv3.StatusResponse {
	c.t.Helper()
	st, err := c.status()
	require.NoError(c.t, err)
	list, err := c.MemberList(bounded(c.t))
	require.NoError(c.t, err)
	require.Equal(c.t, list.Members[0].ID, st.Leader)
	require.NotEmpty(c.t, list.Members[0].PeerURLs)
	return st
}
