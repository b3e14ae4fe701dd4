package main

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// Member 0, the home, loses its data, and member 1 later. This uses every command on the
// partial backup, over TLS and as a user who is not root.
func TestPartialBackup(t *testing.T) {
	tier.Set(t, tier.Long)
	t.Parallel()
	var rules []metaetcd.Rule
	for i := range 3 {
		rules = append(rules, metaetcd.Rule{Prefix: fmt.Sprint(i, "/"), Members: []string{fmt.Sprint("member-", i)}})
	}
	cluster := metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity(), metaetcdtest.WithPlacement(rules...))
	files := cluster.Coordinator.Certificate("metaetcd")
	flags := []string{"--cacert=" + files.TrustedCAFile, "--cert=" + files.CertFile, "--key=" + files.KeyFile}
	for _, flag := range flagsOf(cluster) {
		flags = append(flags, strings.ReplaceAll(flag, "http://", "https://"))
	}
	cli, ctx, dir := cluster.Client(t), bounded(t), filepath.Join(t.TempDir(), "backup")
	partial := filepath.Join(dir, "partial")
	put := func(key string) int64 {
		resp, err := cli.Put(ctx, key, "v")
		require.NoError(t, err)
		return resp.Header.Revision
	}
	awaitPartial := func(revision int64) {
		for call(t, "backup", "list", partial).code != 0 || backupSpans(t, partial)[0].ToRevision < revision {
			require.NoError(t, ctx.Err())
			time.Sleep(50 * time.Millisecond)
		}
	}
	wipe := func(member int) {
		cluster.Members[member].Stop()
		cluster.Members[member].Wipe()
		cluster.Members[member].Start()
	}
	put("0/before")
	put("1/before")
	stop := startBackup(t, dir, flags...)
	stop()
	wipe(0)
	stop = startBackup(t, dir, append(flags, "--partial-after=2s")...)
	good := put("1/during")
	awaitPartial(good)
	deleted, err := cli.Delete(ctx, "1/", clientv3.WithPrefix())
	require.NoError(t, err)
	awaitPartial(deleted.Header.Revision)
	good = deleted.Header.Revision - 1

	asOf := fmt.Sprintf("member-0 as of revision %d, 20", backupSpans(t, dir)[0].ToRevision)
	require.Regexp(t, `partial \d+-\d+.* partial/20.*`+asOf, succeed(t, "backup", "list", dir))
	require.Contains(t, succeed(t, "backup", "verify", dir), "warning: "+partial+" has the other members' writes")
	require.Contains(t, succeed(t, "backup", "verify", partial), asOf)
	require.Contains(t, succeed(t, "backup", "log", partial), "DELETE  1/during")
	file := filepath.Join(t.TempDir(), "backup.db")
	require.Contains(t, call(t, append(flags, "snapshot", "save", file)...).stderr, "`metaetcd backup export DIR/partial FILE`")
	require.Contains(t, succeed(t, "backup", "export", partial, file), ": 1 keys at revision")
	undo := slices.Concat(flags, []string{"backup", "restore", "--prefix=1/", fmt.Sprint("--to-revision=", good)})
	require.Contains(t, call(t, append(undo, dir)...).stderr, partial+" has the other members' writes")
	require.Contains(t, succeed(t, append(undo, partial)...), "2 keys restored")

	last := put("2/during")
	awaitPartial(last)
	stop()
	wipe(1)
	empty := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	for _, older := range [][]string{
		{"backup", "export", dir, file},
		append(flagsOf(empty), "import", "--from", dir),
		slices.Concat(flags, []string{"member", "replace", "--yes", "member-0", "member-1", "--from", dir}),
	} {
		o := call(t, older...)
		require.Equal(t, 1, o.code, older)
		require.Contains(t, o.stderr, partial+" has the other members' writes")
		require.Contains(t, o.stderr, fmt.Sprint("--to-revision ", backupSpans(t, dir)[0].ToRevision))
	}
	o := call(t, slices.Concat(flags, []string{"member", "replace", "--yes", "member-0", "member-1", "--from", partial})...)
	require.Zero(t, o.code, o.stderr)
	require.Regexp(t, fmt.Sprintf(`(?s)member-0 will.*after revision %d;.*member-1 will.*after revision %d;`,
		backupSpans(t, dir)[0].ToRevision, backupSpans(t, partial)[0].ToRevision), o.stderr)
	resp, err := cli.Get(ctx, "", clientv3.WithPrefix())
	require.NoError(t, err)
	var keys []string
	for _, kv := range resp.Kvs {
		keys = append(keys, string(kv.Key))
	}
	require.Equal(t, []string{"0/before", "1/before", "1/during", "2/during"}, keys)
}
