package main

import (
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// process is a client of the meta cluster and its metrics.
type process struct {
	*metaetcd.Client
	metrics *prometheus.Registry
}

func open(t *testing.T, cluster *metaetcdtest.Cluster) *process {
	t.Helper()
	metrics := prometheus.NewRegistry()
	c, err := metaetcd.Connect(t.Context(), cluster.ConfigFile(t), func(cfg *metaetcd.Config) { cfg.Metrics = metrics })
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return &process{c, metrics}
}

// holdsClock reports whether the process holds the clock.
func (p *process) holdsClock() bool {
	families, _ := p.metrics.Gather()
	for _, f := range families {
		if f.GetName() == "metaetcd_clock_held" {
			return f.GetMetric()[0].GetGauge().GetValue() == 1
		}
	}
	return false
}

// A second process starts a controller while the first one holds the clock, and
// then continues alone. No controller sees an error.
func TestAnotherProcessTakesOver(t *testing.T) {
	cluster := newCluster(t)
	core, warnings := observer.New(zap.WarnLevel)
	log := zap.New(core)
	retire := func() {}
	for range 3 {
		p := open(t, cluster)
		stop := start(t, p.NewEtcdClient(), log)
		want(t, p, "web", "3") // the previous process is still running
		instancesBecome(t, p, "web", "0", "1", "2")
		retire()
		for i, deadline := 0, time.Now().Add(hang); !p.holdsClock(); i++ {
			require.True(t, time.Now().Before(deadline), "it does not take the clock")
			want(t, p, "web", strconv.Itoa(i%3))
		}
		want(t, p, "web", "1")
		instancesBecome(t, p, "web", "0")
		retire = func() {
			stop()
			require.NoError(t, p.Close())
		}
	}
	require.Empty(t, warnings.All())
}
