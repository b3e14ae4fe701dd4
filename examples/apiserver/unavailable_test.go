package main

import (
	"context"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/dynamic"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// While any cluster is unavailable, a server reports it. It stays live and
// ready, because another could do no better.
func TestHealth(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	s := startServer(t, fixture{open: openMeta(cluster, prometheus.NewRegistry())})
	for _, node := range cluster.Nodes() {
		node.Refuse()
		require.Error(t, s.get("/healthz/metaetcd"), node.Name())
		require.NoError(t, s.get("/readyz"), node.Name())
		require.NoError(t, s.get("/livez"), node.Name())
		node.Heal()
		require.Eventually(t, func() bool { return s.get("/healthz/metaetcd") == nil }, waitTimeout, pause, node.Name())
	}
}

// With the program's sharding, a resource can be written, watched and listed
// while a member that does not hold it is unavailable.
func TestResourceOnOneMember(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSharding(metaetcd.Sharding{Segments: segments}))
	s := startServer(t, fixture{open: openMeta(cluster, prometheus.NewRegistry())})
	define(t, s.config)
	cli, err := dynamic.NewForConfig(s.config)
	require.NoError(t, err)
	awaitWidgets(t, cli)
	seen := watchWidgets(t, cli)
	require.NoError(t, create(t.Context(), cli, widget(0)))
	for _, m := range cluster.Members {
		resp, err := m.Client(t).Get(t.Context(), etcdPrefix+"/"+widgets.Group+"/"+widgets.Resource+"/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		require.NoError(t, err)
		if resp.Count == 0 {
			m.Refuse()
		}
	}
	require.Error(t, s.get("/healthz/metaetcd"), "all members are still available")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	const several = 20
	for n := 1; n < several; n++ {
		w := widget(n)
		_, err := cli.Resource(widgets).Namespace(w.GetNamespace()).Create(ctx, w, metav1.CreateOptions{})
		require.NoError(t, err)
	}
	require.Eventually(t, func() bool { return len(seen()) == several }, waitTimeout, pause)
	all, err := cli.Resource(widgets).List(ctx, metav1.ListOptions{})
	require.NoError(t, err)
	require.Len(t, all.Items, several)
}
