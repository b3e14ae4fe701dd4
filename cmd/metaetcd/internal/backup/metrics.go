package backup

import (
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// The steps of a run, as the metrics and the log call them.
const (
	stepWatch     = "watch"
	stepLeases    = "leases"
	stepUsers     = "users"
	stepSegment   = "segment"
	stepSnapshot  = "snapshot"
	stepRetention = "retention"
)

var steps = []string{stepWatch, stepLeases, stepUsers, stepSegment, stepSnapshot, stepRetention}

type metrics struct {
	failures *prometheus.CounterVec
	breaks   prometheus.Counter
	bytes    prometheus.Counter

	mu           sync.Mutex
	newest       position  // that can be restored; its time is monotonic
	lastSnapshot time.Time // monotonic
}

func newMetrics(reg prometheus.Registerer) *metrics {
	with, started := promauto.With(reg), time.Now()
	m := &metrics{
		failures: with.NewCounterVec(prometheus.CounterOpts{
			Name: "metaetcd_backup_failures_total",
			Help: "Failed attempts of the backup, which it repeats.",
		}, []string{"step"}),
		breaks: with.NewCounter(prometheus.CounterOpts{
			Name: "metaetcd_backup_breaks_total",
			Help: "Times that the backup could not continue its watch, and began with a new snapshot.",
		}),
		bytes: with.NewCounter(prometheus.CounterOpts{
			Name: "metaetcd_backup_written_bytes_total",
			Help: "Bytes that the backup's target has taken.",
		}),
	}
	for _, step := range steps {
		m.failures.WithLabelValues(step)
	}
	gauge := func(name, help string, value func() float64) {
		with.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			m.mu.Lock()
			defer m.mu.Unlock()
			return value()
		})
	}
	age := func(t time.Time) float64 {
		if t.IsZero() {
			t = started
		}
		return max(0, time.Since(t).Seconds())
	}
	gauge("metaetcd_backup_age_seconds",
		"Time since the newest restorable state had every acknowledged write, or since the start if there is none.",
		func() float64 { return age(m.newest.time) })
	gauge("metaetcd_backup_snapshot_age_seconds",
		"Time since the backup's last snapshot, or since the start if there is none.",
		func() float64 { return age(m.lastSnapshot) })
	gauge("metaetcd_backup_revision", "The newest revision that can be restored.",
		func() float64 { return float64(m.newest.revision) })
	return m
}

// restorable notes a durable state, and a monotonic time by which it had every write.
func (m *metrics) restorable(p position) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.newest = position{max(m.newest.revision, p.revision), later(m.newest.time, p.time)}
}

func (m *metrics) snapshot(taken time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.lastSnapshot = taken
}
