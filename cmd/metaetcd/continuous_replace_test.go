package main

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A member is lost twice while the backup runs, over TLS and as a user who is not
// root. The first replacement is empty, and the second brings its keys back.
func TestBackupOutlastsReplacements(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity(),
		metaetcdtest.WithPlacement(
			metaetcd.Rule{Prefix: "safe/", Members: []string{"member-0"}},
			metaetcd.Rule{Prefix: "lost/", Members: []string{"member-1"}}))
	files := cluster.Coordinator.Certificate("metaetcd")
	flags := []string{"--cacert=" + files.TrustedCAFile, "--cert=" + files.CertFile, "--key=" + files.KeyFile}
	for _, flag := range flagsOf(cluster) {
		flags = append(flags, strings.ReplaceAll(flag, "http://", "https://"))
	}
	cli, dir := cluster.Client(t), filepath.Join(t.TempDir(), "backup")
	ctx := bounded(t)
	// save writes a key, and returns the spans once the backup has it.
	save := func(key, value string) []backupSpan {
		resp, err := cli.Put(ctx, key, value)
		require.NoError(t, err)
		for {
			if o := call(t, "backup", "list", dir); o.code == 0 {
				if spans := backupSpans(t, dir); spans[len(spans)-1].ToRevision >= resp.Header.Revision {
					return spans
				}
			}
			require.NoError(t, ctx.Err())
			time.Sleep(20 * time.Millisecond)
		}
	}
	replace := func(args ...string) {
		cluster.Members[1].Stop()
		cluster.Members[1].Wipe()
		cluster.Members[1].Start()
		succeed(t, slices.Concat([]string{"member", "replace", "--yes", "member-1"}, args, flags)...)
	}
	stop := startBackup(t, dir, append(flags, "--keep=1ms")...)
	save("lost/a", "first")
	save("lost/a", "second")
	want := list(t, cli)

	replace("--empty")
	require.Empty(t, list(t, cli))
	spans := save("lost/b", "")
	require.True(t, spans[0].Kept)

	replace("--from", dir, fmt.Sprint("--to-revision=", spans[0].ToRevision))
	require.Equal(t, want, list(t, cli))
	require.Equal(t, spans[0], save("safe/c", "")[0])
	want = list(t, cli)

	replace("--from", dir)
	require.Equal(t, want, list(t, cli))
	stop()
	succeed(t, "backup", "verify", dir)
}
