package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// The keys have 52% of the quota in bytes, and take 70% in pages.
func TestImportsAndRestoresStopAtTheReserve(t *testing.T) {
	tier.Set(t, tier.Long)
	t.Parallel()
	const quota, keys, valueBytes = 16_000_000, 2700, 3100
	newCluster := func() *metaetcdtest.Cluster {
		return metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(),
			metaetcdtest.WithPlacement(metaetcd.Rule{Prefix: "/", Members: []string{"member-0"}}),
			metaetcdtest.WithEtcdConfig(func(c *embed.Config) { c.QuotaBackendBytes = quota }))
	}
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	for i := range keys {
		_, err := source.Put(t.Context(), fmt.Sprint("/", i), strings.Repeat("v", valueBytes))
		require.NoError(t, err)
	}
	cluster := newCluster()
	withReserve := func(percent int, args []string) []string {
		text := fmt.Sprint("placement: [{prefix: /, members: [member-0]}]\nspace-reserve: ", percent)
		file := filepath.Join(t.TempDir(), "metaetcd.yaml")
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
		return slices.Concat(args, flagsOf(cluster), []string{"--config", file})
	}
	stopsAt := func(percent int, want string, args ...string) {
		o := call(t, withReserve(percent, args)...)
		require.Equal(t, 1, o.code, o.stdout)
		require.Contains(t, o.stderr, want)
	}
	wipe := func() {
		cluster.Members[0].Stop()
		cluster.Members[0].Wipe()
		cluster.Members[0].Start()
	}
	fills := func(beforeRetry func(), args ...string) {
		stopsAt(50, "has 8.0 MB outside its space reserve", args...)
		stopsAt(45, "member member-0 is down to its space reserve", args...)
		beforeRetry()
		succeed(t, withReserve(10, args)...)
		client := cluster.Client(t)
		defer client.Close()
		require.Len(t, list(t, client), keys)
	}
	fills(func() {}, "import", "--from", source.Endpoints()[0])

	file := filepath.Join(t.TempDir(), "snapshot.db")
	succeed(t, append([]string{"snapshot", "save", file}, flagsOf(cluster)...)...)
	wipe()
	fills(wipe, "member", "replace", "member-0", "--from", file, "--yes")

	cluster = newCluster()
	cluster.Client(t) // creates the meta cluster
	stopsAt(50, "space exceeded", "backup", "restore", file, "--prefix=/", "--yes")
}
