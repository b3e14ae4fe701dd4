package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const (
	prefix = "/test/"
	hang   = 2 * time.Minute // ends a wait that must succeed
	tick   = 10 * time.Millisecond
)

// always stands for an election that the controller has won, until a test puts the key.
var always = clientv3.Compare(clientv3.CreateRevision("/deposed"), "=", 0)

func newCluster(t *testing.T, opts ...metaetcdtest.Option) *metaetcdtest.Cluster {
	opts = append(opts, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSharding(metaetcd.Sharding{Slots: 64}))
	return metaetcdtest.New(t, 3, opts...)
}

// onBoth runs a test on a plain etcd, and on a meta cluster.
func onBoth(t *testing.T, f func(t *testing.T, cli *clientv3.Client)) {
	t.Run("plain", func(t *testing.T) { f(t, metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)) })
	t.Run("meta", func(t *testing.T) { f(t, newCluster(t).Client(t).NewEtcdClient()) })
}

// background calls f, and ends its context when stop is called or the test ends.
func background(t *testing.T, f func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { f(ctx) })
	stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(stop)
	return stop
}

// start runs a controller without an election.
func start(t *testing.T, cli *clientv3.Client, log *zap.Logger) (stop func()) {
	return background(t, func(ctx context.Context) {
		assert.ErrorIs(t, NewController(cli, prefix, log).Run(ctx, always), context.Canceled)
	})
}

func want(t *testing.T, kv clientv3.KV, app, count string) int64 {
	t.Helper()
	resp, err := kv.Put(t.Context(), prefix+specs+app, count)
	require.NoError(t, err)
	return resp.Header.Revision
}

// instancesBecome waits until the app has exactly these instances and a
// matching status.
func instancesBecome(t *testing.T, kv clientv3.KV, app string, names ...string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		resp, err := kv.Txn(t.Context()).Then(clientv3.OpGet(prefix+instances+app+"/", clientv3.WithPrefix()),
			clientv3.OpGet(prefix+specs+app), clientv3.OpGet(prefix+statuses+app)).Commit()
		require.NoError(c, err)
		var got []string
		for _, kv := range resp.Responses[0].GetResponseRange().Kvs {
			got = append(got, strings.TrimPrefix(string(kv.Key), prefix+instances+app+"/"))
		}
		require.Equal(c, names, got)
		spec, status := resp.Responses[1].GetResponseRange().Kvs, resp.Responses[2].GetResponseRange().Kvs
		require.Len(c, status, len(spec))
		if len(spec) > 0 {
			require.Equal(c, fmt.Sprint(spec[0].ModRevision, len(names)), string(status[0].Value))
		}
	}, hang, tick)
}

func TestInstancesFollowTheSpec(t *testing.T) {
	onBoth(t, func(t *testing.T, cli *clientv3.Client) {
		want(t, cli, "web", "3") // before the controller starts
		start(t, cli, zap.NewNop())
		instancesBecome(t, cli, "web", "0", "1", "2")

		want(t, cli, "web", "1")
		want(t, cli, "db", "2")
		instancesBecome(t, cli, "web", "0")
		instancesBecome(t, cli, "db", "0", "1")

		_, err := cli.Delete(t.Context(), prefix+instances+"db/0") // another writer interferes
		require.NoError(t, err)
		instancesBecome(t, cli, "db", "0", "1")

		want(t, cli, "web", "many") // is ignored
		_, err = cli.Delete(t.Context(), prefix+specs+"db")
		require.NoError(t, err)
		instancesBecome(t, cli, "db")
		resp, err := cli.Get(t.Context(), prefix+instances, clientv3.WithPrefix())
		require.NoError(t, err)
		require.EqualValues(t, 1, resp.Count)
	})
}

func TestDeposedLeaderWritesNothing(t *testing.T) {
	onBoth(t, func(t *testing.T, cli *clientv3.Client) {
		_, err := cli.Put(t.Context(), "/deposed", "")
		require.NoError(t, err)
		want(t, cli, "web", "3")
		ctx, cancel := context.WithTimeout(t.Context(), hang)
		defer cancel()
		require.ErrorIs(t, NewController(cli, prefix, zap.NewNop()).Run(ctx, always), errNotLeading)
		resp, err := cli.Get(t.Context(), prefix, clientv3.WithPrefix())
		require.NoError(t, err)
		require.EqualValues(t, 1, resp.Count, "only the spec")
	})
}

func TestInformerListsAgainOnlyAfterACompaction(t *testing.T) {
	onBoth(t, func(t *testing.T, cli *clientv3.Client) {
		core, logs := observer.New(zap.InfoLevel)
		informer := NewInformer(cli, prefix, zap.New(core))
		runUntil := func(app, spec string, lists int) {
			t.Helper()
			var changed sync.Map
			stop := background(t, func(ctx context.Context) { informer.Run(ctx, func(app string) { changed.Store(app, true) }) })
			require.Eventually(t, func() bool {
				_, told := changed.Load(app)
				return told && string(informer.Get(app)[specs+app].GetValue()) == spec
			}, hang, tick)
			stop()
			require.Equal(t, lists, logs.FilterMessage("listed").Len())
		}
		want(t, cli, "web", "1")
		runUntil("web", "1", 1)
		want(t, cli, "web", "2")
		runUntil("web", "2", 1)

		_, err := cli.Delete(t.Context(), prefix+specs+"web")
		require.NoError(t, err)
		_, err = cli.Compact(t.Context(), want(t, cli, "db", "1"))
		require.NoError(t, err)
		runUntil("web", "", 2)
	})
}
