package main

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A member that was added gets another address.
func TestMemberUpdate(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	cfg, added := cluster.Config(), cluster.Spare()
	cfg.Dial = func(_ context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{Endpoints: m.Endpoints, Logger: zap.NewNop()})
	}
	running, err := metaetcd.New(bounded(t), cfg)
	require.NoError(t, err)
	defer running.Close()
	with := func(args ...string) []string { return append(flagsOf(cluster), args...) }
	succeed(t, with("member", "add", "oak="+urls(added))...)
	moved := strings.Replace(urls(added), "127.0.0.1", "localhost", 1)

	require.Equal(t, 2, call(t, with("member", "update", "oak")...).code)
	require.Contains(t, fails(t, with("member", "update", "elm="+moved)...).stderr, "not part of the meta cluster")
	wrong := urls(cluster.Members[0])
	require.Contains(t, fails(t, with("member", "update", "oak="+wrong)...).stderr, "member oak: ")
	require.NotContains(t, succeed(t, with("member", "list")...), moved)

	require.Contains(t, succeed(t, with("member", "update", "oak="+moved)...), moved)
	require.Contains(t, succeed(t, with("member", "list")...), moved)
	top, err := running.Topology(bounded(t))
	require.NoError(t, err)
	require.Equal(t, []string{moved}, top.Members[1].Endpoints, "the process has dialed them")

	require.Contains(t, call(t, with("member", "update", "oak="+moved)...).stderr, "change it there too")
	listed := "--member=oak=" + strings.TrimPrefix(moved, "http://")
	require.Contains(t, call(t, with("member", "update", "oak="+moved, listed)...).stderr, "needs no change")
	require.Contains(t, call(t, with("coordinator", "replace", urls(cluster.Coordinator))...).stderr, "needs no change")

	// One wrong endpoint among a member's is named, and gets no reads.
	mixed := []string{"--coordinator=" + urls(cluster.Coordinator), "--member=member-0=" + wrong + "," + urls(added)}
	require.Contains(t, fails(t, append(mixed, "status")...).stderr, urls(added)+`: is member "oak"`)
	report := fails(t, append(mixed, "check")...)
	require.Contains(t, report.stdout, urls(added)+` is member "oak"`)
	require.Contains(t, report.stderr, "problems found: 1")
}
