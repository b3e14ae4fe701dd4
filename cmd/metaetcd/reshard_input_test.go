package main

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/embed"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// oldEtcd is an empty etcd 3.4.
type oldEtcd struct {
	pb.UnimplementedKVServer
	pb.UnimplementedMaintenanceServer
}

func (oldEtcd) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Header: &pb.ResponseHeader{ClusterId: 34}, Version: "3.4.37"}, nil
}

func (oldEtcd) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{ClusterId: 34}}, nil
}

func (oldEtcd) Txn(_ context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	empty := &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: &pb.RangeResponse{}}}
	return &pb.TxnResponse{Header: &pb.ResponseHeader{ClusterId: 34}, Succeeded: true, Responses: slices.Repeat([]*pb.ResponseOp{empty}, len(r.Success))}, nil
}

func startOldEtcd(t *testing.T) (url string) {
	t.Helper()
	port, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer()
	pb.RegisterKVServer(server, oldEtcd{})
	pb.RegisterMaintenanceServer(server, oldEtcd{})
	go func() { _ = server.Serve(port) }()
	t.Cleanup(server.Stop)
	return "http://" + port.Addr().String()
}

// fileOf writes a configuration file with the cluster's coordinator, the members
// and more text, and returns its path.
func fileOf(t *testing.T, c *metaetcdtest.Cluster, more string, members ...*metaetcdtest.Node) string {
	t.Helper()
	text := fmt.Sprintf("coordinator: {endpoints: [%q]}\nmembers:\n", urls(c.Coordinator))
	for _, m := range members {
		text += fmt.Sprintf("  - {name: %s, endpoints: [%q]}\n", m.Name(), urls(m))
	}
	return strings.TrimPrefix(configFlag(t, text+more), "--config=")
}

// fill writes 200 keys of 1,000 bytes each, names included.
func fill(t *testing.T, c *metaetcdtest.Cluster) {
	t.Helper()
	meta := c.Client(t)
	for i := range 200 {
		_, err := meta.Put(t.Context(), fmt.Sprintf("/jobs/%04d", i), strings.Repeat("v", 990))
		require.NoError(t, err)
	}
	require.NoError(t, meta.Close())
}

func setAlarm(t *testing.T, n *metaetcdtest.Node, action pb.AlarmRequest_AlarmAction) {
	t.Helper()
	_, err := pb.NewMaintenanceClient(n.DirectClient(t).ActiveConnection()).Alarm(t.Context(), &pb.AlarmRequest{Action: action, MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
	require.NoError(t, err)
}

func TestMovesRefuseBadInput(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithPlacement(metaetcd.Rule{Prefix: "/r/", Members: []string{"member-0"}}))
	other := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	require.NoError(t, other.Client(t).Close())
	fill(t, cluster)
	zero, one, spare, used := cluster.Members[0], cluster.Members[1], cluster.Spare(), cluster.Spare()
	_, err := used.Client(t).Put(t.Context(), "/old", "data")
	require.NoError(t, err)
	small := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) { cfg.QuotaBackendBytes = 80 << 10 }))
	revisions := func() (all []int64) {
		for _, n := range []*metaetcdtest.Node{zero, one, spare, used, small, other.Members[0]} {
			resp, err := n.Client(t).Get(t.Context(), "any")
			require.NoError(t, err)
			all = append(all, resp.Header.Revision)
		}
		return all
	}
	config := "--config=" + fileOf(t, cluster, "", zero, one)
	succeed(t, "status", config) // the next process fences the stamps that fill has left unused
	before := revisions()
	foreign := fmt.Sprintf("  - {name: oak, endpoints: [%q]}\n", urls(other.Members[0]))

	for _, c := range []struct{ args, want string }{
		{"member add oak=" + urls(used), `the key "/old": a new member must be an empty etcd`},
		{"member add oak=" + urls(other.Members[0]), "of the meta cluster .*: a new member must be an empty etcd"},
		{"member add oak=" + urls(cluster.Coordinator), "as the coordinator: a new member must be an etcd of its own"},
		{"member add oak=" + urls(one), "as member member-1: a new member must be an etcd of its own"},
		{"member add member-1=" + urls(spare), "it is another etcd: choose another name"},
		{"member add oak=" + startOldEtcd(t), "too old.*3.4.37.*; upgrade that etcd"},
		{"member add oak=" + urls(small), "member oak.*raise its --quota-backend-bytes"},
		{"member add --dry-run oak=" + urls(small), "member oak.*raise its --quota-backend-bytes"},
		{"member remove --dry-run oak", `want one of \["member-0" "member-1"\]`},
		{"member remove member-0", `"/r/" names member member-0: .*reshard --to FILE`},
		{"member remove oak", `want one of \["member-0" "member-1"\]`},
		{"member remove member-0 --config=" + fileOf(t, other, "", other.Members...), "last member: add another first"},
		{"reshard --to=" + fileOf(t, other, "", other.Members...), "another coordinator"},
		{"reshard --config= --to=" + fileOf(t, cluster, "", zero), "member-1.*give --config a file that lists all current members"},
		{"reshard --config= --to=" + fileOf(t, cluster, foreign, zero, one), "member oak.*must be an empty etcd"},
	} {
		// The case's own --config comes later, and wins.
		require.Regexp(t, c.want, fails(t, slices.Insert(strings.Fields(c.args), 1, config)...).stderr, c.args)
	}
	for _, c := range []struct{ args, want string }{
		{"member add " + urls(spare), "want NAME=URL"},
		{"member add oak", "give it as NAME=URL"},
		{"member add oak=nowhere", "has no port"},
		{"member add oak=http://root:secret@" + spare.Endpoint(), "contains credentials"},
		{"member add oak=" + urls(spare) + ",elm=" + urls(used), "want one member"},
		{"member remove member-1=" + urls(one), "want a member's name"},
		{"member remove member-1 --rate=fast", "like 500kB"},
		{"reshard", "--to FILE"},
		{"reshard --to=" + t.TempDir() + "/none", "no such file"},
		{"reshard --to=" + fileOf(t, cluster, ""), "has no members"},
		{"reshard --segments=2 --to=" + fileOf(t, cluster, "", zero, one), "into the file of --to"},
		{"reshard --to=" + fileOf(t, cluster, "placement: [{prefix: /a/, members: [oak]}]", zero, one), "line 5"},
	} {
		message := rejected(t, append(strings.Fields(c.args), config)...)
		require.Contains(t, message, c.want)
		require.NotContains(t, message, "secret")
	}
	for _, command := range []string{"abort", "continue"} {
		require.Contains(t, fails(t, "reshard", command, config).stderr, "no move is under way")
	}
	setAlarm(t, one, pb.AlarmRequest_ACTIVATE)
	require.Regexp(t, "member member-1.*disarm the alarm; nothing was written", fails(t, "member", "add", "oak="+urls(spare), config).stderr)
	setAlarm(t, one, pb.AlarmRequest_DEACTIVATE)

	// A file without a placement keeps the recorded one.
	o := call(t, "reshard", "--to", fileOf(t, cluster, "", zero, one))
	require.Zero(t, o.code, o.stderr)
	require.Contains(t, o.stderr, "Nothing was moved")
	require.Equal(t, before, revisions(), "nothing was written")

	spare.Stop()
	require.Regexp(t, "timed out while checking the members: .*member oak.*URL and load.*; nothing was written",
		fails(t, "member", "add", "oak="+urls(spare), config).stderr)
}
