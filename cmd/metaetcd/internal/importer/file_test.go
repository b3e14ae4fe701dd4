package importer_test

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/lease"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"go.etcd.io/etcd/server/v3/storage/backend"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/importer"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// rawDatabase returns the path of a database like a server's snap/db.
func rawDatabase(t *testing.T, fill func(mvcc.KV, backend.Backend)) string {
	cfg := backend.DefaultBackendConfig(zap.NewNop())
	cfg.Path, cfg.UnsafeNoFsync = filepath.Join(t.TempDir(), "db"), true
	be := backend.New(cfg)
	store := mvcc.NewStore(zap.NewNop(), be, &lease.FakeLessor{}, mvcc.StoreConfig{})
	fill(store, be)
	require.NoError(t, store.Close())
	require.NoError(t, be.Close())
	return cfg.Path
}

// importFile runs the command, and returns its output.
func importFile(t *testing.T, into *metaetcdtest.Cluster, file string, args ...string) (string, error) {
	scheme := "http://"
	if into.Coordinator.TLS() != nil {
		files := into.Coordinator.Certificate("metaetcd")
		scheme = "https://"
		args = append(args, "--cacert", files.TrustedCAFile, "--cert", files.CertFile, "--key", files.KeyFile)
	}
	args = append(args, "--from", file, "--temp-dir", t.TempDir(), "--coordinator="+scheme+into.Coordinator.Endpoint())
	for _, m := range into.Members {
		args = append(args, "--member="+m.Name()+"="+scheme+m.Endpoint())
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var out bytes.Buffer
	cmd := importer.Command()
	cmd.SetArgs(args)
	cmd.SetOut(&out)
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	err := cmd.ExecuteContext(ctx)
	return out.String(), err
}

func requireUntouched(t *testing.T, cluster *metaetcdtest.Cluster) {
	t.Helper()
	for _, node := range cluster.Nodes() {
		resp, err := node.Client(t).Get(t.Context(), "/")
		require.NoError(t, err)
		require.EqualValues(t, 1, resp.Header.Revision, "%s was written to", node.Name())
	}
}

// The database of a server with authentication, an alarm, a checkpointed lease
// and a key whose lease is lost goes into members with low limits.
func TestImportOfARawDatabase(t *testing.T) {
	t.Parallel()
	const checkpointed, lost = 7, 8
	file := rawDatabase(t, func(kv mvcc.KV, be backend.Backend) {
		kv.Put([]byte("\x00reserved"), nil, lease.NoLease)
		kv.Put([]byte("/checkpointed"), nil, checkpointed)
		kv.Put([]byte("/orphan"), nil, lost)
		for i := range 10 { // together they exceed gRPC's limit
			kv.Put(fmt.Append(nil, "/large/", i), make([]byte, 90<<10), lease.NoLease)
		}
		alarms := schema.NewAlarmBackend(zap.NewNop(), be)
		alarms.CreateAlarmBucket()
		alarms.MustPutAlarm(&pb.AlarmMember{MemberID: 0xabc, Alarm: pb.AlarmType_NOSPACE})
		auth := schema.NewAuthBackend(zap.NewNop(), be)
		auth.CreateAuthBuckets()
		users := auth.BatchTx()
		users.Lock()
		users.UnsafePutUser(&authpb.User{Name: []byte("root"), Roles: []string{"root"}})
		users.UnsafeSaveAuthEnabled(true)
		users.Unlock()
		tx := be.BatchTx()
		tx.LockOutsideApply()
		defer tx.Unlock()
		schema.UnsafeCreateLeaseBucket(tx)
		schema.MustUnsafePutLease(tx, &leasepb.Lease{ID: checkpointed, TTL: 86_400, RemainingTTL: 600})
	})
	before, err := os.ReadFile(file)
	require.NoError(t, err)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		cfg.MaxRequestBytes = 100 << 10
	}))

	_, err = importFile(t, cluster, file)
	require.ErrorContains(t, err, "--skip-hash-check")
	_, err = importFile(t, cluster, file, "--skip-hash-check")
	require.ErrorContains(t, err, `"\x00reserved"`)
	require.ErrorContains(t, err, "--skip-reserved-keys")
	member := rawDatabase(t, func(kv mvcc.KV, _ backend.Backend) { kv.Put([]byte(format.KeyTopology), nil, lease.NoLease) })
	_, err = importFile(t, cluster, member, "--skip-hash-check", "--skip-reserved-keys")
	require.ErrorContains(t, err, "one member of a meta cluster")
	requireUntouched(t, cluster)

	out, err := importFile(t, cluster, file, "--skip-hash-check", "--skip-reserved-keys", "--bump-revision=100", "--mark-compacted")
	require.NoError(t, err, out)
	for _, want := range []string{"1 users and 0 roles; authentication is enabled", "alarm NOSPACE of server abc", "1 keys have a lease that is missing", "skipping 1 keys"} {
		require.Contains(t, out, want)
	}
	cli := cluster.Client(t)
	require.Len(t, pairs(t, cli, 0), 12)
	left, err := cli.TimeToLive(t.Context(), checkpointed)
	require.NoError(t, err)
	require.EqualValues(t, 86_400, left.GrantedTTL)
	require.InDelta(t, 570, left.TTL, 30)
	left, err = cli.TimeToLive(t.Context(), lost)
	require.NoError(t, err)
	require.InDelta(t, lease.MaxLeaseTTL, left.TTL, 60)
	after, err := os.ReadFile(file)
	require.NoError(t, err)
	require.True(t, bytes.Equal(before, after), "the file was changed")
}

// A pair that its member would reject fails the import before anything is
// written. The error names the key, and a limit that is high enough.
func TestPairsTooLargeForTheMembers(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity())
	var file string
	var limit int
	for _, c := range []struct {
		key  string
		size int
	}{
		{"/" + strings.Repeat("long", 200<<10), 0},
		{"/just above\netcd's limit", 1536 << 10},
		{"/above gRPC's limit", 3 << 20},
	} {
		file = rawDatabase(t, func(kv mvcc.KV, _ backend.Backend) {
			kv.Put([]byte("/a"), nil, lease.NoLease)
			kv.Put([]byte(c.key), make([]byte, c.size), lease.NoLease)
		})
		for _, dryRun := range []string{"--dry-run=true", "--dry-run=false"} {
			_, err := importFile(t, cluster, file, "--skip-hash-check", dryRun)
			require.ErrorContains(t, err, fmt.Sprintf("rejects the key %.200q with its %d-byte value", c.key, c.size))
			advice := regexp.MustCompile(`--max-request-bytes=(\d+)`).FindStringSubmatch(err.Error())
			require.NotNil(t, advice, err)
			limit, _ = strconv.Atoi(advice[1])
		}
	}
	requireUntouched(t, cluster)

	cluster = metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		cfg.MaxRequestBytes = uint(limit)
	}))
	out, err := importFile(t, cluster, file, "--skip-hash-check")
	require.NoError(t, err, out)
	got, err := cluster.Client(t).Get(t.Context(), "/above", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, got.Kvs, 1)
	require.Equal(t, 3<<20, len(got.Kvs[0].Value))
}
