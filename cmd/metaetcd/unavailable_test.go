package main

import (
	"context"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// Commands that need all clusters time out if one is unavailable.
func TestUnavailableClusterTimesOut(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	cluster.Client(t)
	fails := func(name string) {
		t.Helper()
		for _, args := range [][]string{{"check"}, {"snapshot", "save", filepath.Join(t.TempDir(), "backup.db")}} {
			o := call(t, append(append(flagsOf(cluster), "--dial-timeout=5s"), args...)...)
			require.Equal(t, 1, o.code, o.stderr)
			require.Contains(t, o.stderr, name)
		}
	}
	cluster.Members[1].Stop()
	fails("member-1")
	cluster.Members[1].Start()
	cluster.Coordinator.Stop()
	fails("coordinator")
}

// A server starts while a member is unavailable, and other commands report on
// the remaining ones, even with a password.
func TestStartWithUnavailableMember(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	for _, n := range cluster.Nodes() {
		etcd := n.Client(t)
		_, err := etcd.UserAdd(t.Context(), "root", "secret")
		require.NoError(t, err)
		_, err = etcd.UserGrantRole(t.Context(), "root", "root")
		require.NoError(t, err)
		_, err = etcd.AuthEnable(t.Context())
		require.NoError(t, err)
	}
	args := append(flagsOf(cluster), "--user=root:secret")
	serve := append([]string{"serve", "--listen-client-urls=http://127.0.0.1:0"}, args...)
	startServing(t, serve...).stop()

	cluster.Members[1].Stop() // it also holds the first key
	succeed(t, append([]string{"member", "list"}, args...)...)
	o := call(t, append([]string{"status"}, args...)...)
	require.Equal(t, 1, o.code)
	require.Regexp(t, `^[0-9a-f]+, \d+, \d+, 1, .*\n`, o.stdout, "the meta cluster can be opened")
	require.Regexp(t, `(?m)^member-0, [^,]+, up`, o.stdout)
	require.Regexp(t, `(?m)^member-1, [^,]+, down`, o.stdout)
	server := startServing(t, append(serve, "--dial-timeout=1s")...) // shorter than opening takes
	cluster.Members[1].Start()
	cli := dial(t, server.url)
	_, err := cli.Get(t.Context(), "/", clientv3.WithPrefix()) // reads all members
	require.NoError(t, err)
}

// Everything runs, but the member is too slow for --dial-timeout.
func TestTimeoutNamesStepClusterAndFlag(t *testing.T) {
	tier.Set(t, tier.Long)
	t.Parallel()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	require.NoError(t, cluster.Client(t).Close())
	cluster.Members[0].Delay(300 * time.Millisecond)
	var commands sync.WaitGroup
	for _, args := range [][]string{
		{"status"},
		{"check"},
		{"repair", "--dry-run"},
		{"upgrade"},
		{"placement"},
		{"reshard", "status"},
		{"member", "reclaim", "--yes"},
		{"snapshot", "save", filepath.Join(t.TempDir(), "backup.db")},
	} {
		commands.Go(func() {
			o := call(t, append(append(flagsOf(cluster), "--dial-timeout=250ms"), args...)...)
			assert.Regexp(t, `timed out while \w+ing .*--dial-timeout \(now 250ms\)`, o.stderr, args)
			assert.Regexp(t, `member-0|coordinator`, o.stderr, args) // a busy machine makes that slow too
			assert.NotContains(t, o.stderr, "context ", args)
		})
	}
	commands.Wait()

	// Some steps of opening time out without a cluster's name.
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	flags := connect.AddFlags(fs)
	require.NoError(t, fs.Parse(flagsOf(cluster)))
	clusters, err := flags.Dial(t.Context(), zap.NewNop())
	require.NoError(t, err)
	defer func() { require.NoError(t, clusters.Close()) }()
	cluster.Members[0].Cut()
	require.ErrorContains(t, clusters.TimedOut(t.Context(), "opening", context.DeadlineExceeded), "member member-0 served no read")
}
