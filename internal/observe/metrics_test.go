package observe_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/observe"
)

func state() prometheus.Collector { return prometheus.NewGauge(prometheus.GaugeOpts{Name: "state"}) }

// counts returns the non-zero counter values and histogram sample counts, by
// name and labels.
func counts(t *testing.T, reg *prometheus.Registry) map[string]float64 {
	t.Helper()
	families, err := reg.Gather()
	require.NoError(t, err)
	out := map[string]float64{}
	for _, family := range families {
		for _, m := range family.GetMetric() {
			var labels []string
			for _, l := range m.GetLabel() {
				labels = append(labels, l.GetName()+"="+l.GetValue())
			}
			name := fmt.Sprintf("%s{%s}", strings.TrimPrefix(family.GetName(), observe.MetricsNamespace+"_"), strings.Join(labels, ","))
			if n := m.GetCounter().GetValue() + float64(m.GetHistogram().GetSampleCount()); n > 0 {
				out[name] = n
			}
		}
	}
	return out
}

func TestMetricsAreRecorded(t *testing.T) {
	reg := prometheus.NewRegistry()
	m, err := observe.NewMetrics(reg, state())
	require.NoError(t, err)

	m.Request("Put", time.Now(), nil)
	m.Request("Put", time.Now(), rpctypes.ErrGRPCNoSpace)
	m.Request("Range", time.Now(), errors.New("no status"))
	m.MemberRequest("birch", "txn", nil)
	m.MemberRequest("birch", "txn", nil)
	m.MemberRequest("ash", "range", rpctypes.ErrGRPCCompacted)
	m.Batch("ash", 3)
	m.Rejection("ash", true)
	m.Rejection("birch", false)
	hooks := m.ClockHooks()
	hooks.Allocated(5, time.Second)
	hooks.Rebuilt(1, 0)
	hooks.Rebuilt(2, 0)
	m.Fences.Inc()
	require.Equal(t, map[string]float64{
		"request_duration_seconds{code=OK,method=Put}":                   1,
		"request_duration_seconds{code=ResourceExhausted,method=Put}":    1,
		"request_duration_seconds{code=Unknown,method=Range}":            1,
		"member_requests_total{code=OK,member=birch,method=txn}":         2,
		"member_requests_total{code=OutOfRange,member=ash,method=range}": 1,
		"operations_per_batch{member=ash}":                               1,
		"conflicts_total{member=ash,reason=fenced}":                      1,
		"conflicts_total{member=birch,reason=pin}":                       1,
		"stamps_per_add{}":       1,
		"clock_rebuilds_total{}": 1, // the first epoch is not a rebuild
		"fences_raised_total{}":  1,
	}, counts(t, reg))
}

// Registration is all or nothing, and Unregister removes every collector, so
// another client can use the registry.
func TestAllAreRegisteredOrNone(t *testing.T) {
	reg := prometheus.NewRegistry()
	clash := prometheus.NewCounter(prometheus.CounterOpts{Namespace: observe.MetricsNamespace, Name: "fences_raised_total", Help: "another one of this name"})
	require.NoError(t, reg.Register(clash))
	_, err := observe.NewMetrics(reg, state())
	require.ErrorContains(t, err, "metaetcd: cannot register metrics")
	require.True(t, reg.Unregister(clash))
	left, err := reg.Gather()
	require.NoError(t, err)
	require.Empty(t, left)

	reg = prometheus.NewRegistry()
	for range 2 {
		m, err := observe.NewMetrics(reg, state())
		require.NoError(t, err)
		all, err := reg.Gather()
		require.NoError(t, err)
		require.NotEmpty(t, all)
		m.Unregister()
		m.Unregister()
	}
	left, err = reg.Gather()
	require.NoError(t, err)
	require.Empty(t, left)
}

// Metrics are safe to use without a registry.
func TestWithoutARegistry(t *testing.T) {
	m, err := observe.NewMetrics(nil, nil)
	require.NoError(t, err)
	m.Request("Put", time.Now(), context.Canceled)
	m.MemberRequest("ash", "txn", nil)
	m.CrossMemberTxns.Inc()
	m.Unregister()
}
