package snapshot_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	etcdutl "go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// An etcd restored from a snapshot has every key of that revision, with its
// revisions, version and lease.
func TestSnapshotBecomesAPlainEtcd(t *testing.T) {
	cli := metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	ctx := t.Context()
	lease, err := cli.Grant(ctx, 1000)
	require.NoError(t, err)
	idle, err := cli.Grant(ctx, 500)
	require.NoError(t, err)
	n := tier.Size(3_000, 100_000)
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(500)
	for i := range n {
		g.Go(func() error {
			_, err := cli.Put(gctx, fmt.Sprintf("/b/%d", i), "", clientv3.WithLease(lease.ID*clientv3.LeaseID(i%2)))
			return err
		})
	}
	require.NoError(t, g.Wait())
	for i := range 50 {
		_, err := cli.Txn(ctx).Then(clientv3.OpPut(fmt.Sprintf("/a/%d", i%7), fmt.Sprint(i)), clientv3.OpPut(fmt.Sprintf("/a/more/%d", i), "")).Commit()
		require.NoError(t, err)
	}
	_, err = cli.Delete(ctx, "/b/1", clientv3.WithPrefix()) // no key has the last revision
	require.NoError(t, err)

	stop := write(t, cli)
	began := time.Now()
	snap, err := snapshot.Take(ctx, expiring{cli}, service.AuthOf(cli), t.TempDir())
	require.NoError(t, err)
	took := time.Since(began)
	t.Logf("%d keys in %v, with %.0f concurrent writes per second", snap.Keys, took, float64(stop())/took.Seconds())
	file := save(t, snap)
	require.NoError(t, snap.Close())

	plain := startEtcd(t, file)
	want, err := cli.Get(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(snap.Revision))
	require.NoError(t, err)
	got, err := plain.Get(ctx, "/", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Equal(t, snap.Revision, got.Header.Revision)
	require.Equal(t, text(want.Kvs), text(got.Kvs))
	require.EqualValues(t, len(got.Kvs), snap.Keys)

	for id, ttl := range map[clientv3.LeaseID]int64{lease.ID: 1000, idle.ID: 500} {
		_, err := plain.KeepAliveOnce(ctx, id)
		require.NoError(t, err)
		left, err := plain.TimeToLive(ctx, id)
		require.NoError(t, err)
		require.Equal(t, ttl, left.GrantedTTL)
		require.Greater(t, left.TTL, ttl/2, "a renewal does not give it its TTL")
	}
	hash, err := plain.HashKV(ctx, plain.Endpoints()[0], snap.Revision)
	require.NoError(t, err)
	ours, err := snapshot.Hash(ctx, cli, snap.Revision, t.TempDir())
	require.NoError(t, err)
	require.Equal(t, hash.Hash, ours)

	// The file names its meta cluster. A snapshot of the etcd that has gone its
	// own way does not.
	require.NotZero(t, want.Header.ClusterId)
	require.Equal(t, want.Header.ClusterId, restore(t, file, false).MetaCluster)
	_, err = plain.Put(ctx, "/a/plain", "")
	require.NoError(t, err)
	stream, err := plain.Snapshot(ctx)
	require.NoError(t, err)
	later, err := io.ReadAll(stream)
	require.NoError(t, errors.Join(err, stream.Close(), os.WriteFile(file, later, 0o600)))
	require.Zero(t, restore(t, file, false).MetaCluster)
}

// startEtcd restores a snapshot with etcdutl, and starts an etcd on the result.
func startEtcd(t *testing.T, file string) *clientv3.Client {
	node := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync())
	node.Stop()
	node.Restore(func(cfg *embed.Config) error {
		return etcdutl.NewV3(zap.NewNop()).Restore(etcdutl.RestoreConfig{
			SnapshotPath: file, Name: cfg.Name, OutputDataDir: cfg.Dir, PeerURLs: []string{cfg.AdvertisePeerUrls[0].String()},
			InitialCluster: cfg.InitialCluster, InitialClusterToken: cfg.InitialClusterToken,
		})
	})
	node.Start()
	return node.DirectClient(t)
}

// expiring is a meta cluster whose leases have two seconds left.
type expiring struct{ *metaetcd.Client }

func (e expiring) TimeToLive(ctx context.Context, id clientv3.LeaseID, opts ...clientv3.LeaseOption) (*clientv3.LeaseTimeToLiveResponse, error) {
	resp, err := e.Client.TimeToLive(ctx, id, opts...)
	if err == nil {
		resp.TTL = 2
	}
	return resp, err
}

// text formats the user-visible fields of kvs.
func text(kvs []*mvccpb.KeyValue) (all []string) {
	for _, kv := range kvs {
		all = append(all, fmt.Sprintf("%s=%q create %d mod %d version %d lease %x", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease))
	}
	return all
}

// write puts keys until stop is called, which returns their number.
func write(t *testing.T, cli *metaetcd.Client) (stop func() int64) {
	var g errgroup.Group
	var n atomic.Int64
	ctx, cancel := context.WithCancel(t.Context())
	for w := range 64 {
		g.Go(func() error {
			for i := 0; ctx.Err() == nil; i++ {
				if _, err := cli.Put(ctx, fmt.Sprintf("/c/%d/%d", w, i%200), "later"); err != nil && ctx.Err() == nil {
					return err
				}
				n.Add(1)
			}
			return nil
		})
	}
	return func() int64 {
		cancel()
		require.NoError(t, g.Wait())
		return n.Load()
	}
}

func save(t *testing.T, snap *snapshot.Snapshot) string {
	var all bytes.Buffer
	n, err := snap.WriteTo(&all)
	require.NoError(t, err)
	require.Equal(t, snap.Size(), n)
	require.EqualValues(t, snap.Size(), all.Len())
	file := filepath.Join(t.TempDir(), "snapshot.db")
	require.NoError(t, os.WriteFile(file, all.Bytes(), 0o600))
	return file
}
