package snapshot_test

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	etcdutl "go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.etcd.io/etcd/pkg/v3/traceutil"
	"go.etcd.io/etcd/server/v3/lease"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"go.etcd.io/etcd/server/v3/storage/backend"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
)

func restore(t *testing.T, file string, skipHashCheck bool) *snapshot.Restored {
	t.Helper()
	dir := t.TempDir()
	r, err := snapshot.Restore(t.Context(), file, snapshot.RestoreOptions{TempDir: dir, SkipHashCheck: skipHashCheck})
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, r.Close())
		requireEmpty(t, dir)
	})
	return r
}

func requireEmpty(t *testing.T, dir string) {
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, left, "temporary files remain")
}

// database returns a database with only the buckets of keys, as etcd's storage
// layer writes them, and whatever edit adds. It has 100 keys at revision 103,
// and "/7" has the lease 7.
func database(t *testing.T, edit func(backend.Backend)) []byte {
	cfg := backend.DefaultBackendConfig(zap.NewNop())
	cfg.Path, cfg.UnsafeNoFsync = filepath.Join(t.TempDir(), "db"), true
	be := backend.New(cfg)
	store := mvcc.NewStore(zap.NewNop(), be, &lease.FakeLessor{}, mvcc.StoreConfig{})
	for i := range 101 {
		id := lease.NoLease
		if i == 7 {
			id = 7
		}
		store.Put(fmt.Append(nil, "/", i), bytes.Repeat([]byte("value"), 100), id)
	}
	w := store.Write(traceutil.TODO())
	w.DeleteRange([]byte("/100"), nil)
	w.End()
	require.NoError(t, store.Close())
	edit(be)
	be.ForceCommit()
	var db bytes.Buffer
	snap := be.Snapshot()
	_, err := snap.WriteTo(&db)
	require.NoError(t, err)
	require.NoError(t, snap.Close())
	require.NoError(t, be.Close())
	return db.Bytes()
}

func withLeases(leases ...*leasepb.Lease) func(backend.Backend) {
	return func(be backend.Backend) {
		tx := be.BatchTx()
		tx.LockOutsideApply()
		defer tx.Unlock()
		schema.UnsafeCreateLeaseBucket(tx)
		for _, l := range leases {
			schema.MustUnsafePutLease(tx, l)
		}
	}
}

func withChecksum(db []byte) []byte {
	sum := sha256.Sum256(db)
	return slices.Concat(db, sum[:])
}

func fileOf(t *testing.T, content []byte) string {
	file := filepath.Join(t.TempDir(), "snapshot.db")
	require.NoError(t, os.WriteFile(file, content, 0o600))
	return file
}

// restoreWithEtcdutl returns the database of a data directory that etcdutl has
// restored.
func restoreWithEtcdutl(t *testing.T, cfg etcdutl.RestoreConfig) string {
	cfg.Name, cfg.OutputDataDir = "a", t.TempDir()
	cfg.PeerURLs, cfg.InitialCluster = []string{"http://127.0.0.1:1"}, "a=http://127.0.0.1:1"
	require.NoError(t, etcdutl.NewV3(zap.NewNop()).Restore(cfg))
	return filepath.Join(cfg.OutputDataDir, "member", "snap", "db")
}

func TestRestoreTakesWhatEtcdutlTakes(t *testing.T) {
	plain := database(t, withLeases(&leasepb.Lease{ID: 7, TTL: 60}))
	requireKeys := func(t *testing.T, r *snapshot.Restored, revision int64) {
		got, err := r.Get(t.Context(), "\x00", clientv3.WithFromKey())
		require.NoError(t, err)
		require.Len(t, got.Kvs, 100)
		require.Equal(t, revision, got.Header.Revision)
	}
	requireLeases := func(t *testing.T, r *snapshot.Restored, want ...snapshot.Lease) {
		got, err := snapshot.Leases(t.Context(), r, nil)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}

	t.Run("checksum missing or wrong", func(t *testing.T) {
		sum := restore(t, fileOf(t, withChecksum(plain)), false).Sum
		for want, content := range map[string][]byte{"--skip-hash-check": plain, "checksum mismatch": slices.Concat(plain, make([]byte, sha256.Size))} {
			file := fileOf(t, content)
			_, err := snapshot.Restore(t.Context(), file, snapshot.RestoreOptions{TempDir: t.TempDir()})
			require.ErrorContains(t, err, want)
			r := restore(t, file, true)
			requireKeys(t, r, 103)
			require.Equal(t, sum, r.Sum)
		}
	})
	t.Run("locked by a running etcd", func(t *testing.T) {
		file := fileOf(t, plain)
		db, err := bolt.Open(file, 0o600, nil)
		require.NoError(t, err)
		defer func() { require.NoError(t, db.Close()) }()
		requireKeys(t, restore(t, file, true), 103)
	})
	t.Run("bumped by an earlier restore", func(t *testing.T) {
		file := restoreWithEtcdutl(t, etcdutl.RestoreConfig{SnapshotPath: fileOf(t, withChecksum(plain)), RevisionBump: 1000, MarkCompacted: true})
		requireKeys(t, restore(t, file, true), 1103)
	})
	t.Run("some keys", func(t *testing.T) {
		chosen := func(_ uint64, key []byte) bool { return bytes.HasPrefix(key, []byte("/10")) } // "/100" is deleted
		r, err := snapshot.Restore(t.Context(), fileOf(t, withChecksum(plain)), snapshot.RestoreOptions{TempDir: t.TempDir(), Keys: chosen})
		require.NoError(t, err)
		defer func() { require.NoError(t, r.Close()) }()
		got, err := r.Get(t.Context(), "\x00", clientv3.WithFromKey())
		require.NoError(t, err)
		require.Len(t, got.Kvs, 1)
		require.EqualValues(t, 103, got.Header.Revision)
	})
	t.Run("checkpointed lease", func(t *testing.T) {
		db := database(t, withLeases(&leasepb.Lease{ID: 7, TTL: 86_400, RemainingTTL: 600}, &leasepb.Lease{ID: -8, TTL: 5}))
		requireLeases(t, restore(t, fileOf(t, db), true), snapshot.Lease{ID: -8, TTL: 5, Remaining: 5}, snapshot.Lease{ID: 7, TTL: 86_400, Remaining: 600})
	})
	t.Run("key without its lease", func(t *testing.T) {
		r := restore(t, fileOf(t, database(t, func(backend.Backend) {})), true)
		requireKeys(t, r, 103)
		require.Equal(t, 1, r.Orphans)
		requireLeases(t, r, snapshot.Lease{ID: 7, TTL: lease.MaxLeaseTTL, Remaining: lease.MaxLeaseTTL})
	})
	t.Run("corruption alarm and another version", func(t *testing.T) {
		r := restore(t, fileOf(t, database(t, func(be backend.Backend) {
			alarms := schema.NewAlarmBackend(zap.NewNop(), be)
			alarms.CreateAlarmBucket()
			alarms.MustPutAlarm(&pb.AlarmMember{MemberID: 1, Alarm: pb.AlarmType_CORRUPT})
			tx := be.BatchTx()
			tx.LockOutsideApply()
			defer tx.Unlock()
			tx.UnsafeCreateBucket(schema.Cluster)
			tx.UnsafePut(schema.Cluster, schema.ClusterClusterVersionKeyName, []byte("3.99.0"))
			tx.UnsafePut(schema.Meta, schema.MetaStorageVersionName, []byte("3.99.0"))
		})), true)
		requireKeys(t, r, 103)
		require.Len(t, r.Alarms, 1)
	})
}

// Without a checksum, damage is still an error of one line, and never a crash.
func TestRestoreRejectsDamage(t *testing.T) {
	db := database(t, withLeases())
	overwritten := slices.Clone(db)
	for i := 2 * os.Getpagesize(); i < len(db); i++ { // all but the meta pages
		overwritten[i] = 0xff
	}
	for want, content := range map[string][]byte{
		"it is empty":                  nil,
		"is not a snapshot of an etcd": bytes.Repeat([]byte("text"), 10_000),
		"it has only":                  db[:len(db)/2],
		"is damaged":                   overwritten,
		"is damaged: revision 9":       bytes.ReplaceAll(db, []byte("\x0a\x02/7"), []byte("\xff\xff/7")),
	} {
		t.Run(want, func(t *testing.T) {
			file, dir := fileOf(t, content), t.TempDir()
			_, err := snapshot.Restore(t.Context(), file, snapshot.RestoreOptions{TempDir: dir, SkipHashCheck: true})
			require.ErrorContains(t, err, want)
			require.ErrorContains(t, err, file)
			require.NotContains(t, err.Error(), "\n")
			requireEmpty(t, dir)
		})
	}
}
