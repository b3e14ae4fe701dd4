package main

import (
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// saveEtcd does what `etcdctl snapshot save` does, and returns the file.
func saveEtcd(t *testing.T, etcd *metaetcdtest.Node) string {
	stream, err := etcd.Client(t).SnapshotWithVersion(t.Context())
	require.NoError(t, err)
	content, err := io.ReadAll(stream.Snapshot)
	require.NoError(t, err)
	require.NoError(t, stream.Snapshot.Close())
	file := filepath.Join(t.TempDir(), "etcd.db")
	require.NoError(t, os.WriteFile(file, content, 0o600))
	return file
}

func TestRestoreFromASnapshot(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	cli := cluster.Client(t)
	restore := func(args ...string) []string {
		return slices.Concat([]string{"backup", "restore"}, args, flagsOf(cluster))
	}
	put := func(kv clientv3.KV, key, value string, opts ...clientv3.OpOption) {
		_, err := kv.Put(t.Context(), key, value, opts...)
		require.NoError(t, err)
	}
	get := func(key string) (values []string) {
		resp, err := cli.Get(t.Context(), key, clientv3.WithPrefix())
		require.NoError(t, err)
		for _, kv := range resp.Kvs {
			values = append(values, string(kv.Value))
		}
		return values
	}

	lease, err := cli.Grant(t.Context(), 900)
	require.NoError(t, err)
	put(cli, "/jobs/1", "one")
	put(cli, "/jobs/2", "two", clientv3.WithLease(lease.ID))
	put(cli, "/jobs/3", "three")
	put(cli, "/other", "not chosen")
	ours := filepath.Join(t.TempDir(), "ours.db")
	succeed(t, append(flagsOf(cluster), "snapshot", "save", ours)...)
	ofMember := saveEtcd(t, cluster.Members[0])
	_, err = cli.Delete(t.Context(), "/", clientv3.WithPrefix())
	require.NoError(t, err)
	_, err = cli.Revoke(t.Context(), lease.ID)
	require.NoError(t, err)
	put(cli, "/jobs/3", "newer")

	t.Run("mistakes", func(t *testing.T) {
		truncated := filepath.Join(t.TempDir(), "truncated.db")
		content, err := os.ReadFile(ours)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(truncated, content[:len(content)/2], 0o600))
		for want, args := range map[string][]string{
			"is a snapshot of a single member":    {ofMember, "--prefix=/"},
			"the snapshot has none of these keys": {ours, "--prefix=/none/"},
			"a snapshot has one state":            {ours, "--prefix=/", "--to-revision=2"},
			"no such file":                        {ours + ".missing", "--prefix=/"},
			"truncated.db ":                       {truncated, "--prefix=/"},
			"a continuous backup is always":       {t.TempDir(), "--prefix=/", "--to-revision=2", "--skip-hash-check"},
		} {
			o := call(t, restore(args...)...)
			require.NotZero(t, o.code)
			require.Contains(t, o.stderr, want)
		}
		require.Equal(t, []string{"newer"}, get("/"))
	})

	t.Run("of an etcd that is becoming a member", func(t *testing.T) {
		etcd := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync())
		put(etcd.Client(t), format.KeyImport, "claim")
		put(etcd.Client(t), "/jobs/3", "header and value")
		o := call(t, restore(saveEtcd(t, etcd), "--prefix=/", "--overwrite", "--yes")...)
		require.NotZero(t, o.code)
		require.Contains(t, o.stderr, "is a snapshot of a single member")
		require.Equal(t, []string{"newer"}, get("/"))
	})

	t.Run("of a corrupt etcd", func(t *testing.T) {
		etcd := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync())
		source := etcd.Client(t)
		put(source, "/jobs/1", "doubtful")
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_CORRUPT}
		_, err := pb.NewMaintenanceClient(source.ActiveConnection()).Alarm(t.Context(), alarm)
		require.NoError(t, err)
		args := restore(saveEtcd(t, etcd), "--prefix=/")
		require.Contains(t, call(t, args...).stderr, "add --skip-corrupt-alarm")
		require.Equal(t, []string{"newer"}, get("/"))
		out := succeed(t, append(args, "--dry-run", "--skip-corrupt-alarm")...)
		require.Contains(t, out, "warning: the snapshot has the alarm CORRUPT")
	})

	t.Run("of another meta cluster", func(t *testing.T) {
		other := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
		target := other.Client(t)
		args := slices.Concat([]string{"backup", "restore", ours, "--prefix=/other"}, flagsOf(other))
		o := call(t, args...)
		require.NotZero(t, o.code)
		require.Contains(t, o.stderr, "add --skip-origin-check")
		require.Empty(t, list(t, target))
		require.Contains(t, succeed(t, append(args, "--skip-origin-check")...), "1 keys restored")
	})

	t.Run("of the meta cluster", func(t *testing.T) {
		out := succeed(t, restore(ours, "--prefix=/jobs/")...)
		require.Contains(t, out, "2 keys restored, 0 overwritten, 1 skipped")
		require.NotContains(t, out, "warning")
		require.Equal(t, []string{"one", "two", "newer"}, get("/"))
		revived, err := cli.TimeToLive(t.Context(), lease.ID, clientv3.WithAttachedKeys())
		require.NoError(t, err)
		require.EqualValues(t, 900, revived.GrantedTTL)
		require.Equal(t, [][]byte{[]byte("/jobs/2")}, revived.Keys)
	})

	t.Run("of an etcd with Kubernetes' objects", func(t *testing.T) {
		etcd := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync())
		source := etcd.Client(t)
		put(source, "/registry/example.com/widgets/shop/w", "{}")
		put(source, "/registry/secrets/shop/a", "k8s:enc:aescbc:v1:key1:sesame")
		put(source, "/registry/secrets/shop/b", "k8s:enc:kms:v2:vault\x1b[2J:sesame")
		put(source, "/registry/services/specs/shop/web", "k8s\x00")
		put(source, "/unchosen", "k8s\x00")
		args := restore(saveEtcd(t, etcd), "--prefix=/registry/")
		dry := succeed(t, append(args, "--dry-run")...)
		require.Empty(t, get("/registry/"))
		for _, out := range []string{dry, succeed(t, args...)} {
			require.Contains(t, out, "warning: 4 keys are Kubernetes objects")
			require.Contains(t, out, "warning: 1 are Services")
			require.Contains(t, out, "warning: 1 are encrypted with the aescbc key named key1: ")
			require.Contains(t, out, `warning: 1 are encrypted with the kms key named "vault\x1b[2J": `)
			require.Equal(t, 4, strings.Count(out, "warning"))
			require.NotContains(t, out, "sesame")
		}
		require.Len(t, get("/registry/"), 4)
		require.Empty(t, get("/unchosen"))
		require.NotContains(t, succeed(t, args...), "warning", "nothing was written")
	})
}
