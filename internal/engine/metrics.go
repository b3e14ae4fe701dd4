package engine

import (
	"errors"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/clock"
)

// Metrics are the collectors of one process. It is safe for concurrent use, but for Unregister and for setting Names.
type Metrics struct {
	// Names are the members' names, in the order of their indexes: what MemberRequest, Batch and Refusal label their counts with. The
	// engine sets them once, when it has read the topology. Before that, these three panic.
	Names []string

	// Counters that the rooms raise by themselves. What each counts is in its help; see New.
	Fences, Reaps, ReapedKeys                  prometheus.Counter
	Crossings, LockWaits, RollForwards, Aborts prometheus.Counter
	Canary                                     prometheus.Counter

	reg        prometheus.Registerer
	registered []prometheus.Collector

	requests   *prometheus.HistogramVec // method, code
	successes  sync.Map                 // those of requests without an error, by method: labels take long to look up
	memberReqs *prometheus.CounterVec   // member, method, code
	stamps     prometheus.Histogram     // per add
	ops        *prometheus.HistogramVec // per batch, by member
	refusals   *prometheus.CounterVec   // member, reason
	rebuilds   prometheus.Counter
	holds      *prometheus.CounterVec // event
}

// MetricsNamespace begins the name of every metric.
const MetricsNamespace = "metaetcd"

// NewMetrics makes the collectors, and registers them and state, the one of the process's gauges, with reg; nil: they are registered nowhere.
// When one cannot be registered, none is.
func NewMetrics(reg prometheus.Registerer, state prometheus.Collector) (*Metrics, error) {
	m := &Metrics{reg: reg}
	m.requests = prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Namespace: MetricsNamespace, Name: "request_duration_seconds", Help: "Requests of users, by method and gRPC code.",
		Buckets: prometheus.ExponentialBuckets(0.0001, 2, 16),
	}, []string{"method", "code"})
	m.memberReqs = prometheus.NewCounterVec(prometheus.CounterOpts{
		Namespace: MetricsNamespace, Name: "member_requests_total", Help: "Requests to members, by member, method and gRPC code.",
	}, []string{"member", "method", "code"})
	m.stamps = prometheus.NewHistogram(prometheus.HistogramOpts{
		Namespace: MetricsNamespace, Name: "stamps_per_add", Help: "Stamps taken by one add on the clock.", Buckets: prometheus.ExponentialBuckets(1, 2, 13),
	})
	m.ops = prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Namespace: MetricsNamespace, Name: "operations_per_batch", Help: "Writes that travelled together, by member.", Buckets: prometheus.ExponentialBuckets(1, 2, 8),
	}, []string{"member"})
	m.refusals = prometheus.NewCounterVec(prometheus.CounterOpts{
		Namespace: MetricsNamespace, Name: "conflicts_total", Help: "Stamps of this process that were refused and taken again: by a fence, or by another writer of the same keys.",
	}, []string{"member", "reason"})
	counter := func(name, help string) prometheus.Counter {
		return prometheus.NewCounter(prometheus.CounterOpts{Namespace: MetricsNamespace, Name: name, Help: help})
	}
	m.Fences = counter("fences_raised_total", "Fences that this process raised to resolve missing stamps.")
	m.rebuilds = counter("clock_rebuilds_total", "Times that this process rebuilt the clock.")
	m.holds = prometheus.NewCounterVec(prometheus.CounterOpts{
		Namespace: MetricsNamespace, Name: "clock_holds_total", Help: "Holds of the clock: taken and left by this process, and ended by it where another one did not answer.",
	}, []string{"event"})
	for _, event := range []string{"taken", "left", "ended"} {
		m.holds.WithLabelValues(event)
	}
	m.Crossings = counter("cross_member_transactions_total", "Transactions that this process decided across members, or under locks: they were too long for one request, or contended.")
	m.Canary = counter("canary_refusals_total", "With Config.Canary: keys that were not as this process knew them, though it wrote alone. It must stay 0.")
	m.LockWaits = counter("lock_waits_total", "Times that a transaction met the locks of another and waited.")
	m.RollForwards = counter("roll_forwards_total", "Decided transactions whose writer had gone and that this process finished.")
	m.Aborts = counter("lock_aborts_total", "Times that this process took a member's locks from an undecided transaction whose writer had gone.")
	m.Reaps = counter("leases_reaped_total", "Leases that had expired or been revoked, and that this process brought to their end.")
	m.ReapedKeys = counter("lease_keys_deleted_total", "Keys that this process deleted because their lease had expired or been revoked.")
	all := []prometheus.Collector{
		m.requests, m.memberReqs, m.stamps, m.ops, m.refusals, m.Fences, m.rebuilds, m.holds, m.Crossings, m.Canary,
		// Released names stay registered, so that existing queries keep working.
		counter("occupations_total", "Deprecated: always 0."), counter("unlocked_transactions_total", "Deprecated: always 0."),
		counter("fenced_reads_total", "Deprecated: always 0."),
		m.LockWaits, m.RollForwards, m.Aborts, m.Reaps, m.ReapedKeys, state,
	}
	if reg == nil {
		return m, nil
	}
	for _, col := range all {
		if err := reg.Register(col); err != nil {
			m.Unregister()
			return nil, errors.Join(errors.New("metaetcd: cannot register metrics"), err)
		}
		m.registered = append(m.registered, col)
	}
	return m, nil
}

// Unregister takes the collectors out of the registry again. It is idempotent.
func (m *Metrics) Unregister() {
	for _, col := range m.registered {
		m.reg.Unregister(col)
	}
	m.registered = nil
}

// Request notes a user's request, by etcd's name of the method, which began at start and ended now with err.
func (m *Metrics) Request(method string, start time.Time, err error) {
	m.durations(method, err).Observe(time.Since(start).Seconds())
}

func (m *Metrics) durations(method string, err error) prometheus.Observer {
	if err != nil {
		return m.requests.WithLabelValues(method, code(err))
	}
	o, ok := m.successes.Load(method)
	if !ok {
		o, _ = m.successes.LoadOrStore(method, m.requests.WithLabelValues(method, code(nil)))
	}
	return o.(prometheus.Observer)
}

// MemberRequest notes a request to a member that ended with err.
func (m *Metrics) MemberRequest(member int, method string, err error) {
	m.memberReqs.WithLabelValues(m.Names[member], method, code(err)).Inc()
}

// code is status.Code's name; that of a success takes no look at the error.
func code(err error) string {
	if err == nil {
		return "OK"
	}
	return status.Code(err).String()
}

// Batch notes that so many writes travelled to a member in one request.
func (m *Metrics) Batch(member, ops int) {
	m.ops.WithLabelValues(m.Names[member]).Observe(float64(ops))
}

// Refusal notes that a member refused a stamp of this process, because of a fence or because of another writer, and that it is taken
// again.
func (m *Metrics) Refusal(member int, fenced bool) {
	reason := "pin"
	if fenced {
		reason = "fenced"
	}
	m.refusals.WithLabelValues(m.Names[member], reason).Inc()
}

// ClockHooks counts what the clock does.
func (m *Metrics) ClockHooks() clock.Hooks {
	return clock.Hooks{
		Added: func(stamps int64, _ time.Duration) { m.stamps.Observe(float64(stamps)) },
		Rebuilt: func(epoch, _ int64) {
			if epoch > 1 { // the first is the creation
				m.rebuilds.Inc()
			}
		},
		Held: func(held bool) {
			event := "left"
			if held {
				event = "taken"
			}
			m.holds.WithLabelValues(event).Inc()
		},
		Ended: m.holds.WithLabelValues("ended").Inc,
	}
}
