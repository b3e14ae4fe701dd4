package importer_test

import (
	"bytes"
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// pairs lists all keys at a revision, as users see them.
func pairs(t *testing.T, cli snapshot.Getter, revision int64) map[string]string {
	t.Helper()
	all := map[string]string{}
	for kv, err := range snapshot.Pairs(t.Context(), cli, revision) {
		require.NoError(t, err)
		all[string(kv.Key)] = text(kv)
	}
	return all
}

func text(kv *mvccpb.KeyValue) string {
	return fmt.Sprintf("%q create %d mod %d version %d lease %x", kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}

// After an import, the meta cluster behaves as the source etcd would have.
func TestImport(t *testing.T) {
	ctx := t.Context()
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	lease, err := source.Grant(ctx, 600)
	require.NoError(t, err)
	for i := range 1500 {
		_, err := source.Txn(ctx).Then(
			clientv3.OpPut(fmt.Sprintf("/often/%d", i%40), fmt.Sprint(i)), clientv3.OpPut(fmt.Sprintf("/once/%d", i), "v"),
		).Commit()
		require.NoError(t, err)
	}
	_, err = source.Put(ctx, "/leased", "", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	last, err := source.Delete(ctx, "/once/1", clientv3.WithPrefix())
	require.NoError(t, err)
	revision := last.Header.Revision

	cluster := metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync())
	var out bytes.Buffer
	cfg := importer.Config{Source: source, Name: "an etcd", Target: cluster.Config(), Out: &out, DryRun: true}
	require.NoError(t, importer.Run(ctx, cfg), "%s", &out)
	for _, m := range cluster.Members {
		resp, err := m.Client(t).Get(ctx, "\x00", clientv3.WithFromKey())
		require.NoError(t, err)
		require.Zero(t, resp.Count, "a dry run writes")
	}
	cfg.DryRun = false
	require.NoError(t, importer.Run(ctx, cfg), "%s", &out)
	t.Log(out.String())

	cli := cluster.Client(t)
	require.Equal(t, pairs(t, source, revision), pairs(t, cli, 0))
	got, err := cli.Get(ctx, "/often/7")
	require.NoError(t, err)
	require.Equal(t, revision+1, got.Header.Revision)
	_, err = cli.Get(ctx, "/often/7", clientv3.WithRev(revision))
	require.ErrorIs(t, err, rpctypes.ErrCompacted)
	requireSameBehavior(t, cli, source, revision+1, cluster.Client)

	before := got.Kvs[0]
	_, err = cli.Put(ctx, "/often/7", "again")
	require.NoError(t, err)
	got, err = cli.Get(ctx, "/often/7")
	require.NoError(t, err)
	require.Equal(t, before.Version+1, got.Kvs[0].Version)
	require.Equal(t, before.CreateRevision, got.Kvs[0].CreateRevision)

	kept, err := cli.KeepAliveOnce(ctx, lease.ID)
	require.NoError(t, err)
	require.EqualValues(t, 600, kept.TTL)
	left, err := cli.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
	require.NoError(t, err)
	require.EqualValues(t, 600, left.GrantedTTL)
	require.Equal(t, [][]byte{[]byte("/leased")}, left.Keys)
	_, err = cli.Revoke(ctx, lease.ID)
	require.NoError(t, err)
	got, err = cli.Get(ctx, "/leased")
	require.NoError(t, err)
	require.Empty(t, got.Kvs)
}

// requireSameBehavior makes the same changes on both sides. A watch from first,
// the source's last revision plus one, must show the same events, even in a
// process that starts later.
func requireSameBehavior(t *testing.T, cli *metaetcd.Client, source *clientv3.Client, first int64, later func(testing.TB) *metaetcd.Client) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	change := func(kv clientv3.KV) {
		_, err := kv.Put(ctx, "/often/3", "more")
		require.NoError(t, err)
		_, err = kv.Delete(ctx, "/often/4")
		require.NoError(t, err)
		_, err = kv.Put(ctx, "/often/4", "anew")
		require.NoError(t, err)
		_, err = kv.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision("/often/5"), ">", 0)).Then(clientv3.OpPut("/often/5", "swapped")).Commit()
		require.NoError(t, err)
	}
	change(source)
	change(cli)
	events := func(w clientv3.Watcher, from int64) (all []string) {
		watch := w.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(from), clientv3.WithPrevKV())
		for len(all) < 4 {
			resp := <-watch
			require.NoError(t, resp.Err())
			for _, e := range resp.Events {
				all = append(all, fmt.Sprintf("%s %s %q version %d, before %q version %d", e.Type, e.Kv.Key, e.Kv.Value, e.Kv.Version, e.PrevKv.GetValue(), e.PrevKv.GetVersion()))
			}
		}
		return all
	}
	want := events(source, first)
	require.Equal(t, want, events(cli, first))
	other := later(t)
	require.Equal(t, want, events(other, first))

	// The first revision is readable too, as a list and key by key.
	was := pairs(t, source, first-1)
	require.Equal(t, was, pairs(t, other, first))
	for _, key := range []string{"/often/3", "/often/4", "/often/5", "/often/6"} {
		resp, err := other.Get(ctx, key, clientv3.WithRev(first))
		require.NoError(t, err)
		require.Len(t, resp.Kvs, 1)
		require.Equal(t, was[key], text(resp.Kvs[0]))
	}
	gone, err := other.Get(ctx, "/once/1", clientv3.WithRev(first))
	require.NoError(t, err)
	require.Empty(t, gone.Kvs)
}
