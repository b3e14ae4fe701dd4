package observe

import (
	"cmp"
	"context"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/observe/certexpiry"
)

// serverGauges reports on each etcd server. It asks them during the scrape, so a
// process that is never scraped sends nothing.
type serverGauges struct {
	up     *prometheus.Desc
	expiry certexpiry.Gauge
}

func newServerGauges() serverGauges {
	return serverGauges{
		up: prometheus.NewDesc("metaetcd_server_up",
			"1 if an etcd server of a member or the coordinator responds, votes and has a leader, otherwise 0.",
			[]string{"member", "server"}, nil),
		expiry: certexpiry.ServerGauge(),
	}
}

func (g serverGauges) describe(ch chan<- *prometheus.Desc) {
	ch <- g.up
	ch <- g.expiry.Desc
}

// collect takes the clusters by the members' names. The coordinator's name is empty.
func (g serverGauges) collect(ctx context.Context, ch chan<- prometheus.Metric, clusters map[string]*wire.Servers) {
	var asking sync.WaitGroup
	var reported sync.Map // by endpoint, which two clusters may share by mistake
	for name, servers := range clusters {
		asking.Go(func() {
			for _, r := range servers.Recent(ctx) {
				if _, again := reported.LoadOrStore(r.Endpoint, true); again {
					continue
				}
				up := oneIf(r.Value.Votes())
				if m, err := prometheus.NewConstMetric(g.up, prometheus.GaugeValue, up, cmp.Or(name, "coordinator"), r.Endpoint); err == nil {
					ch <- m
				}
				if !r.Value.Expires.IsZero() {
					ch <- g.expiry.Metric(r.Endpoint, r.Value.Expires)
				}
			}
		})
	}
	asking.Wait()
}
