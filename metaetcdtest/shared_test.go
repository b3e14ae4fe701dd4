package metaetcdtest_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// requireNoFilesLeft gives the test a TMPDIR that must be empty when it ends.
func requireNoFilesLeft(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	t.Cleanup(func() {
		left, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, left)
	})
}

func TestParallelTestsShareACluster(t *testing.T) {
	cluster, stop, err := metaetcdtest.Start(2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, stop()) })
	names := []string{"a", "b", "c"}
	t.Run("writers", func(t *testing.T) {
		for _, name := range names {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				_, err := cluster.Client(t).Put(t.Context(), "/k", name)
				require.NoError(t, err)
			})
		}
	})
	got, err := cluster.Client(t).Get(t.Context(), "/k")
	require.NoError(t, err)
	require.EqualValues(t, len(names), got.Kvs[0].Version)
}

func TestFailuresWithoutATest(t *testing.T) {
	requireNoFilesLeft(t)
	cluster, stop, err := metaetcdtest.Start(1, metaetcdtest.WithUnsafeNoFsync())
	require.NoError(t, err)
	require.PanicsWithError(t, "metaetcdtest: wipe coordinator-0: the server is running", cluster.Coordinator.Wipe)

	cfg := cluster.Config()
	cfg.Logger.Error(engine.CanaryMessage)
	for range 2 {
		require.ErrorContains(t, stop(), engine.CanaryMessage)
	}
	require.Error(t, cfg.Coordinator.Ctx().Err(), "the client is closed")
}

func TestAFailedStartLeavesNothing(t *testing.T) {
	requireNoFilesLeft(t)
	_, _, err := metaetcdtest.Start(0)
	require.ErrorContains(t, err, "at least one member")

	_, _, err = metaetcdtest.Start(1, metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		if cfg.Name == "member-0-0" {
			cfg.TickMs = 0
		}
	}))
	require.ErrorContains(t, err, "start member-0")

	t.Setenv("TMPDIR", filepath.Join(os.TempDir(), "missing"))
	_, _, err = metaetcdtest.Start(1)
	require.ErrorIs(t, err, os.ErrNotExist)
}
