package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// tenants is a meta cluster with TLS and authentication, also behind its servers.
// ann and bob may each use the keys below their names.
type tenants struct {
	*metaetcdtest.Cluster
	t     *testing.T
	first *served
}

func newTenants(t *testing.T, opts ...metaetcdtest.Option) *tenants {
	t.Helper()
	opts = append(opts, metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync())
	c := &tenants{Cluster: metaetcdtest.New(t, 2, opts...), t: t}
	c.first = c.serve()
	cli, ctx := c.login(c.first, ""), t.Context()
	for _, name := range []string{"root", "ann", "bob"} {
		_, user := cli.UserAdd(ctx, name, "secret")
		_, role := cli.RoleAdd(ctx, name)
		_, grant := cli.UserGrantRole(ctx, name, name)
		_, keys := cli.RoleGrantPermission(ctx, name, name+"/", name+"0", clientv3.PermissionType(clientv3.PermReadWrite))
		require.NoError(t, errors.Join(user, role, grant, keys))
	}
	_, err := cli.AuthEnable(ctx)
	require.NoError(t, err)
	return c
}

func (c *tenants) serve() *served {
	c.t.Helper()
	urls := func(n *metaetcdtest.Node) string { return "https://" + strings.Join(n.Endpoints(), ",https://") }
	own := c.Coordinator.Certificate("metaetcd")
	args := []string{
		"serve", "--bcrypt-cost=4", "--listen-client-urls=https://127.0.0.1:0",
		"--cert-file=" + own.CertFile, "--key-file=" + own.KeyFile,
		"--cacert=" + own.TrustedCAFile, "--cert=" + own.CertFile, "--key=" + own.KeyFile,
		"--coordinator=" + urls(c.Coordinator),
	}
	for _, m := range c.Members {
		args = append(args, "--member="+m.Name()+"="+urls(m))
	}
	return startServing(c.t, args...)
}

func (c *tenants) login(to *served, user string) *clientv3.Client {
	c.t.Helper()
	cli, err := clientv3.New(clientv3.Config{
		Endpoints: []string{to.url},
		TLS:       c.Coordinator.TLS(),
		Username:  user,
		Password:  "secret",
		Logger:    zap.NewNop(),
	})
	require.NoError(c.t, err)
	c.t.Cleanup(func() { _ = cli.Close() })
	return cli
}

func TestRolesAreRevokedOnFullMembers(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	c, ctx := newTenants(t), t.Context()
	root, ann := c.login(c.first, "root"), c.login(c.serve(), "ann")
	_, err := root.Put(ctx, "ann/leader/1", "before")
	require.NoError(t, err)
	election := &v3electionpb.LeaderRequest{Name: []byte("ann/leader")}
	leaders, err := v3electionpb.NewElectionClient(ann.ActiveConnection()).Observe(ctx, election)
	require.NoError(t, err)
	_, err = leaders.Recv()
	require.NoError(t, err)

	alarm := func(action pb.AlarmRequest_AlarmAction) {
		for _, m := range c.Members {
			req := &pb.AlarmRequest{Action: action, MemberID: 1, Alarm: pb.AlarmType_NOSPACE}
			_, err := pb.NewMaintenanceClient(m.Client(t).ActiveConnection()).Alarm(ctx, req)
			require.NoError(t, err)
		}
	}
	stored := func() (generations int64) {
		for _, m := range c.Members {
			resp, err := m.Client(t).Get(ctx, format.KeyAuth)
			require.NoError(t, err)
			version, err := format.ParseAuthVersion(resp.Kvs[0].Value)
			require.NoError(t, err)
			generations += version.Generation
		}
		return generations
	}
	before := stored()
	alarm(pb.AlarmRequest_ACTIVATE)
	_, err = root.UserRevokeRole(ctx, "ann", "ann")
	require.NoError(t, err)
	_, err = root.UserDelete(ctx, "bob")
	require.NoError(t, err)
	require.Equal(t, before, stored())
	for _, cli := range []*clientv3.Client{ann, c.login(c.serve(), "ann")} {
		_, err = cli.Get(ctx, "ann/1")
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
	}

	alarm(pb.AlarmRequest_DEACTIVATE)
	for want := before + 2*int64(len(c.Members)); stored() != want; { // until the test times out
		time.Sleep(200 * time.Millisecond)
	}
	_, err = root.Put(ctx, "ann/leader/1", "after")
	require.NoError(t, err)
	_, err = leaders.Recv()
	require.ErrorIs(t, err, rpctypes.ErrGRPCPermissionDenied)
}

func TestLeasesOfAUserOutliveAMemberAndTheirServer(t *testing.T) {
	tier.Set(t, tier.Long)
	const leases, ttl = 3_000, 10
	c, ctx := newTenants(t, metaetcdtest.WithServers(3), metaetcdtest.WithCoordinatorServers(3)), t.Context()
	for _, m := range c.Members {
		m.Delay(10 * time.Millisecond)
	}
	ann := c.login(c.first, "ann")
	var granting errgroup.Group
	granting.SetLimit(128)
	renewals := make([]<-chan *clientv3.LeaseKeepAliveResponse, leases)
	for i := range renewals {
		granting.Go(func() error {
			lease, err := ann.Grant(ctx, ttl)
			if err == nil {
				renewals[i], err = ann.KeepAlive(ctx, lease.ID)
			}
			if err == nil {
				_, err = ann.Put(ctx, fmt.Sprint("ann/", i), "", clientv3.WithLease(lease.ID))
			}
			return err
		})
	}
	require.NoError(t, granting.Wait())

	c.Members[1].Cut()
	second := c.serve()
	ann.SetEndpoints(second.url)
	c.first.stop()
	var last *clientv3.LeaseKeepAliveResponse
	for _, responses := range renewals {
		for len(responses) > 0 {
			<-responses
		}
	}
	for range 4 { // They span more than the TTL.
		for i, responses := range renewals {
			last = <-responses
			require.NotNil(t, last, "lease %d has expired", i)
		}
	}
	listed, err := ann.Leases(ctx)
	require.NoError(t, err)
	require.Len(t, listed.Leases, leases)

	bob := c.login(second, "bob")
	brief, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_, err = bob.KeepAliveOnce(brief, last.ID)
	require.Error(t, err)
	c.Members[1].Heal()
	_, err = bob.KeepAliveOnce(ctx, last.ID)
	require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
}
