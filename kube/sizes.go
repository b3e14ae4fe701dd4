package kube

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"
	"k8s.io/apiserver/pkg/storage/etcd3/metrics"
	"k8s.io/component-base/metrics/legacyregistry"
	"k8s.io/klog/v2"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// sizeTimeout is how long a scrape waits for the clusters, as upstream does.
const sizeTimeout = time.Second

// sizeDesc describes upstream's metric, so that alerts on an etcd's quota keep
// working. Upstream's collector can only number the clusters, not name them.
var sizeDesc = prometheus.NewDesc("apiserver_storage_size_bytes",
	"[STABLE] Size of the storage database file physically allocated in bytes.", []string{"storage_cluster_id"}, nil)

var (
	// sized is the store whose sizes the process reports, or nil. As upstream,
	// the server that was configured last wins.
	sized         atomic.Pointer[Store]
	registerSizes = sync.OnceFunc(func() { legacyregistry.RawMustRegister(sizeCollector{}) })
)

// reportSizes replaces upstream's sizes with those of s.
func reportSizes(s *Store) {
	metrics.SetStorageMonitorGetter(func() ([]metrics.Monitor, error) { return nil, nil })
	sized.Store(s)
	registerSizes()
}

// sizeCollector asks the clusters for their sizes at each scrape.
type sizeCollector struct{}

// Describe sends nothing, because upstream has already registered the metric.
func (sizeCollector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector. It omits clusters that do not
// respond.
func (sizeCollector) Collect(ch chan<- prometheus.Metric) {
	s := sized.Load()
	if s == nil {
		return
	}
	clusters := map[string]*clientv3.Client{"coordinator": s.meta.CoordinatorClient()}
	for _, m := range s.meta.MemberClients() {
		clusters[m.Name] = m.Client
	}
	ctx, cancel := context.WithTimeout(context.Background(), sizeTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for name, cli := range clusters {
		wg.Go(func() {
			status, err := wire.Status(cli)(ctx)
			var size prometheus.Metric
			if err == nil {
				size, err = prometheus.NewConstMetric(sizeDesc, prometheus.GaugeValue, float64(status.DbSize), name)
			}
			if err != nil {
				klog.InfoS("Failed to get storage metrics", "storage_cluster_id", name, "err", err)
				return
			}
			ch <- size
		})
	}
	wg.Wait()
}
