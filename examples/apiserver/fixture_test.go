package main

import (
	"context"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"k8s.io/component-base/metrics/legacyregistry"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/examples/apiserver/storage"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// fixture is the store behind a server.
type fixture struct {
	// open opens the store as a new process would.
	open func(t *testing.T) (dial storage.Dial, health func(context.Context) error, closeStore func() error)
	// check makes store-specific assertions about the server.
	check func(t *testing.T, s *runningServer)
}

func plainFixture(t *testing.T) fixture {
	return endpointsFixture(metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Endpoints())
}

// endpointsFixture uses the etcd API at endpoints: an etcd, or `metaetcd
// serve`.
func endpointsFixture(endpoints []string) fixture {
	cfg := clientv3.Config{Endpoints: endpoints}
	return fixture{
		open: func(t *testing.T) (storage.Dial, func(context.Context) error, func() error) {
			probe, err := clientv3.New(cfg)
			require.NoError(t, err)
			t.Cleanup(func() { require.NoError(t, probe.Close()) })
			health := func(ctx context.Context) error {
				_, err := probe.Get(ctx, "health")
				return err
			}
			return func() (*kubernetes.Client, error) { return kubernetes.New(cfg) }, health, func() error { return nil }
		},
		check: func(*testing.T, *runningServer) {},
	}
}

func metaFixture(t *testing.T) fixture {
	cluster := metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync())
	return fixture{
		open: openMeta(cluster, legacyregistry.Registerer()),
		check: func(t *testing.T, s *runningServer) {
			storage.Sizes(cluster.Client(t))
			metrics, err := read(s.config, "/metrics")
			require.NoError(t, err)
			require.Contains(t, string(metrics), "metaetcd_")
			for _, id := range []string{"etcd-0", "etcd-1", "etcd-2"} {
				require.Contains(t, string(metrics), `apiserver_storage_size_bytes{storage_cluster_id="`+id+`"}`)
			}
			healthy := func() bool { return s.get("/healthz/metaetcd") == nil } // each check has a timeout
			require.Eventually(t, healthy, waitTimeout, pause)
			cluster.Members[2].Refuse()
			require.Error(t, s.get("/healthz/metaetcd"), "a member is unavailable")
			cluster.Members[2].Heal()
			require.Eventually(t, healthy, waitTimeout, pause)
		},
	}
}

// openMeta returns a function that opens the meta cluster and registers its
// metrics.
func openMeta(cluster *metaetcdtest.Cluster, metrics prometheus.Registerer) func(t *testing.T) (storage.Dial, func(context.Context) error, func() error) {
	return func(t *testing.T) (storage.Dial, func(context.Context) error, func() error) {
		meta, err := metaetcd.Connect(t.Context(), cluster.ConfigFile(t), func(cfg *metaetcd.Config) { cfg.Metrics = metrics })
		require.NoError(t, err)
		return storage.Meta(meta), meta.Health, meta.Close
	}
}
