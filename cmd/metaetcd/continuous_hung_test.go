package main

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// Opening a client beside a member that hangs takes longer than this --dial-timeout.
func TestPartialBackupBeginsWithAShortTimeout(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	healthy := metaetcd.Rule{Prefix: "/", Members: []string{"member-0"}}
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithPlacement(healthy))
	ctx, dir := bounded(t), filepath.Join(t.TempDir(), "backup")
	_, err := cluster.Client(t).Put(ctx, "/key", "")
	require.NoError(t, err)
	startBackup(t, dir, flagsOf(cluster)...)()
	cluster.Members[1].Cut()
	defer cluster.Members[1].Heal()
	stop := startBackup(t, dir, append(flagsOf(cluster), "--dial-timeout=4s", "--partial-after=1s")...)
	for call(t, "backup", "list", filepath.Join(dir, "partial")).code != 0 {
		require.NoError(t, ctx.Err())
		time.Sleep(50 * time.Millisecond)
	}
	stop()
}
