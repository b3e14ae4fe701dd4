package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestReclaimNamesWhatABackupWouldLose(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	ctx := bounded(t)
	saved, err := cluster.Client(t).Put(ctx, "/key", "saved")
	require.NoError(t, err)
	dir := filepath.Join(t.TempDir(), "backup")
	stop := startBackup(t, dir, flagsOf(cluster)...)
	await := func(done func(question string) bool) {
		for {
			o := call(t, append(flagsOf(cluster), "member", "reclaim")...)
			require.Contains(t, o.stderr, "not confirmed")
			if done(o.stderr) {
				return
			}
			require.NoError(t, ctx.Err())
			time.Sleep(100 * time.Millisecond)
		}
	}

	// A file in the directory's place makes the target fail. The run may create it again first.
	for i := 0; os.WriteFile(dir, nil, 0o600) != nil; i++ {
		require.NoError(t, os.Rename(dir, fmt.Sprint(dir, i)))
	}
	loss := fmt.Sprintf("will lose the revisions after %d,", saved.Header.Revision)
	await(func(question string) bool { return strings.Contains(question, loss) })
	require.NoError(t, os.Remove(dir))
	await(func(question string) bool { return !strings.Contains(question, "backup") })
	stop()
}
