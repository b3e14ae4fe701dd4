package guide

import (
	"context"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

var shared *metaetcdtest.Cluster

func TestMain(m *testing.M) {
	wal.SegmentSizeBytes = 4 << 20 // optional: saves disk space
	cluster, stop, err := metaetcdtest.Start(3, metaetcdtest.WithUnsafeNoFsync())
	if err != nil {
		log.Fatal(err)
	}
	shared = cluster
	m.Run()
	if err := stop(); err != nil {
		log.Fatal(err)
	}
}

func TestPublishWhileAMemberIsDown(t *testing.T) {
	cluster := metaetcdtest.New(t, 3, metaetcdtest.WithSecurity(), metaetcdtest.WithPlacement(
		metaetcd.Rule{Prefix: "/locks/", Members: []string{"member-0"}},
		metaetcd.Rule{Prefix: "/report", Members: []string{"member-1"}},
	))
	c, err := metaetcd.Connect(t.Context(), cluster.ConfigFile(t))
	require.NoError(t, err)
	defer c.Close()

	cluster.Members[2].Stop()
	require.NoError(t, Publish(t.Context(), c, func() string { return "all is well" }))
}

func newCluster(t *testing.T) *metaetcdtest.Cluster {
	return metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSharding(metaetcd.Sharding{Slots: 16}))
}

func connect(t *testing.T, cluster *metaetcdtest.Cluster, adjust ...func(*metaetcd.Config)) *metaetcd.Client {
	c, err := metaetcd.Connect(t.Context(), cluster.ConfigFile(t), adjust...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

func TestGreetAndOpen(t *testing.T) {
	t.Chdir(filepath.Dir(shared.ConfigFile(t)))
	require.NoError(t, Greet(t.Context()))

	metrics := prometheus.NewRegistry()
	c, err := Open(t.Context(), "metaetcd.yaml", zap.NewNop(), metrics)
	require.NoError(t, err)
	defer c.Close()
	resp, err := c.Get(t.Context(), "/greeting")
	require.NoError(t, err)
	require.Equal(t, "hello", string(resp.Kvs[0].Value))
	families, err := metrics.Gather()
	require.NoError(t, err)
	require.NotEmpty(t, families)
}

func TestOpenWithSecrets(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync())
	c, err := OpenWithSecrets(t.Context(), cluster.ConfigFile(t), cluster.Coordinator.TLS(), "secret")
	require.NoError(t, err)
	defer c.Close()
	require.Equal(t, "metaetcd", c.CoordinatorClient().Username)
}

func TestPublishNoticesALostLock(t *testing.T) {
	c := connect(t, shared, KeepAnHour)
	require.ErrorContains(t, Publish(t.Context(), c, func() string {
		_, err := c.Delete(t.Context(), "/locks/", clientv3.WithPrefix())
		require.NoError(t, err)
		return "too late"
	}), "lost")
	require.ErrorContains(t, CheckLocks(c), "member-1")
}

func TestThePagesRuleKeepsLocksOnOneMember(t *testing.T) {
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	file := filepath.Join(t.TempDir(), "metaetcd.yaml")
	text := "coordinator: {endpoints: " + cluster.Coordinator.Endpoint() + "}\nmembers:\n" +
		"- {name: ash, endpoints: " + cluster.Members[0].Endpoint() + "}\n" +
		"- {name: birch, endpoints: " + cluster.Members[1].Endpoint() + "}\n"
	require.NoError(t, os.WriteFile(file, []byte(text+blocks(t, "docs/library.md", "yaml")[1]), 0o600))
	c, err := metaetcd.Connect(t.Context(), file)
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, CheckLocks(c))
}

// calls is a Cache that reports each call, and waits to be allowed to return.
type calls chan string

func (c calls) report(what string) {
	c <- what
	c <- "returned"
}

func (c calls) Replace(all []*mvccpb.KeyValue) { c.report("list " + string(all[0].Value)) }

func (c calls) Apply(events []*clientv3.Event) { c.report("event " + string(events[0].Kv.Value)) }

func TestFollow(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := newCluster(t)
	c := connect(t, cluster, func(cfg *metaetcd.Config) { cfg.AwayTimeout = 100 * time.Millisecond })
	put := func(value string) int64 {
		resp, err := c.Put(t.Context(), "/jobs/1", value)
		require.NoError(t, err)
		return resp.Header.Revision
	}
	cache, ended := make(calls), make(chan error, 1)
	expect := func(call string) {
		t.Helper()
		select {
		case got := <-cache:
			require.Equal(t, call, got)
		case err := <-ended:
			require.FailNow(t, "Follow has returned", "%v", err)
		}
	}
	put("a")
	go func() { ended <- Follow(t.Context(), c, "/jobs/", cache) }()
	expect("list a")
	put("b")
	_, err := c.Compact(t.Context(), put("c"))
	require.NoError(t, err)
	expect("returned")
	expect("list c")
	expect("returned")

	other := c.Watch(t.Context(), "/jobs/", clientv3.WithPrefix())
	cluster.Members[1].Refuse()
	for range other { // It fails together with the watch of Follow.
	}
	cluster.Members[1].Heal()
	put("d")
	expect("event d")
	expect("returned")
	require.NoError(t, c.Close())
	require.ErrorContains(t, <-ended, "the watch has ended")
}

func TestClaimHealthAndShutdownDuringAnOutage(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := newCluster(t)
	c := connect(t, cluster)
	core, logs := observer.New(zap.ErrorLevel)
	health := func() *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		HealthHandler(c, zap.New(core))(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil))
		return w
	}
	require.Equal(t, http.StatusOK, health().Code)
	for _, owner := range []string{"one", "two", "one"} {
		claimed, err := Claim(t.Context(), c, "/jobs/1", owner)
		require.NoError(t, err)
		require.Equal(t, owner == "one", claimed)
	}

	for _, m := range cluster.Members {
		m.Refuse()
	}
	require.Equal(t, http.StatusServiceUnavailable, health().Code)
	require.Contains(t, logs.All()[0].ContextMap()["error"], "member-1")
	stopped, stop := context.WithCancel(t.Context())
	stop()
	var claimErr error
	require.NoError(t, Serve(stopped, c, func(context.Context) { _, claimErr = Claim(t.Context(), c, "/jobs/2", "one") }))
	require.ErrorIs(t, claimErr, metaetcd.ErrClosed)
}
