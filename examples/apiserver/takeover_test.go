package main

import (
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/dynamic"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A second API server starts while the first one holds the clock, and then
// continues alone. Every request succeeds on the first attempt.
func TestAnotherServerTakesOver(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync())
	created := 0
	before := (*runningServer)(nil)
	for range 2 {
		metrics := prometheus.NewRegistry()
		s := startServer(t, fixture{open: openMeta(cluster, metrics)})
		if before == nil {
			define(t, s.config)
		}
		cli, err := dynamic.NewForConfig(s.config)
		require.NoError(t, err)
		awaitWidgets(t, cli)
		write := func() {
			w := widget(created)
			_, err := cli.Resource(widgets).Namespace(w.GetNamespace()).Create(t.Context(), w, metav1.CreateOptions{})
			require.NoError(t, err)
			created++
		}
		write() // the previous server is still running
		if before != nil {
			before.stop()
		}
		for deadline := time.Now().Add(waitTimeout); !holdsClock(metrics); {
			require.True(t, time.Now().Before(deadline), "its process does not take the clock")
			write()
		}
		require.Len(t, listAll(t, cli), created)
		before = s
	}
}

// holdsClock reports whether a process holds the clock.
func holdsClock(metrics *prometheus.Registry) bool {
	families, _ := metrics.Gather()
	for _, f := range families {
		if f.GetName() == "metaetcd_clock_held" {
			return f.GetMetric()[0].GetGauge().GetValue() == 1
		}
	}
	return false
}
