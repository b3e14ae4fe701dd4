package server

import (
	"context"
	"runtime"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"go.etcd.io/etcd/api/v3/version"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/maintenance"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// etcdMetrics exports the etcd metrics that mean the same for a meta cluster, so that
// etcd's dashboards and alerts work.
type etcdMetrics struct {
	ctx      context.Context // ends when the server stops
	clusters func() []maintenance.Cluster
	revision func() int64
}

func etcdDesc(name, help string, labels prometheus.Labels) *prometheus.Desc {
	return prometheus.NewDesc("etcd_"+name, help, nil, labels)
}

var (
	versionDescs = []*prometheus.Desc{
		etcdDesc("server_version", "The version of etcd whose API is served.", prometheus.Labels{"server_version": version.Version}),
		etcdDesc("cluster_version", "The version of etcd whose API is served.",
			prometheus.Labels{"cluster_version": version.Cluster(version.Version)}),
		etcdDesc("server_go_version", "The version of Go.", prometheus.Labels{"server_go_version": runtime.Version()}),
	}
	hasLeaderDesc = etcdDesc("server_has_leader", "1 if the coordinator and all members have a leader, otherwise 0.", nil)
	revisionDesc  = etcdDesc("debugging_mvcc_current_revision", "The closed revision.", nil)
	sizeDesc      = etcdDesc("mvcc_db_total_size_in_bytes", "Size of the members' databases.", nil)
	inUseDesc     = etcdDesc("mvcc_db_total_size_in_use_in_bytes", "Size of the members' databases after defragmenting.", nil)
	quotaDesc     = etcdDesc("server_quota_backend_bytes", "Size at which the first member is full, if all grow in proportion.", nil)
)

// Describe implements prometheus.Collector.
func (etcdMetrics) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range append([]*prometheus.Desc{hasLeaderDesc, revisionDesc, sizeDesc, inUseDesc, quotaDesc}, versionDescs...) {
		ch <- d
	}
}

// Collect implements prometheus.Collector. It leaves out a size that is unknown.
func (m etcdMetrics) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, value int64) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(value))
	}
	for _, d := range versionDescs {
		gauge(d, 1)
	}
	gauge(revisionDesc, m.revision())
	clusters, led := m.clusters(), int64(1)
	var members []maintenance.Space
	recent := func(c maintenance.Cluster) []wire.Reply[wire.Report] { return c.Servers.Recent(m.ctx) }
	for i, replies := range syncutil.OnEach(clusters, recent) {
		if !maintenance.HasLeader(replies) {
			led = 0
		}
		if clusters[i].Member != "" {
			members = append(members, maintenance.SpaceOf(replies))
		}
	}
	gauge(hasLeaderDesc, led)
	if slices.ContainsFunc(members, func(m maintenance.Space) bool { return m.Size == 0 }) {
		return
	}
	total := maintenance.Combine(members)
	for d, bytes := range map[*prometheus.Desc]int64{sizeDesc: total.Size, inUseDesc: total.InUse, quotaDesc: total.Quota} {
		if bytes > 0 {
			gauge(d, bytes)
		}
	}
}
