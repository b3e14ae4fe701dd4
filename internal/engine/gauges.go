package engine

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Gauges reports the engine's current state at each scrape.
type Gauges struct {
	p       atomic.Pointer[Process] // nil until the process is open
	servers serverGauges

	up, coordinatorUp, memberUp, damaged, closed, highest, lag, watchers, lagging, events, logBytes, waiting, pending, grace, epoch, held, counted, fencedMarks, leases, version, stage *prometheus.Desc
}

// NewGauges returns gauges that report nothing until Observe is called.
func NewGauges() *Gauges {
	desc := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc(prometheus.BuildFQName(MetricsNamespace, "", name), help, labels, nil)
	}
	return &Gauges{
		servers: newServerGauges(),
		up:      desc("up", "1 while the client is running, 0 after it has stopped because of an error."),
		coordinatorUp: desc("coordinator_up",
			"1 if the coordinator responded to this process's last request, otherwise 0."),
		memberUp: desc("member_up", "1 while this process's watch stream to the member is up, otherwise 0.",
			"member"),
		damaged: desc("member_damaged", "1 for the cause of the member's damage, otherwise 0.", "member", "cause"),
		closed:  desc("closed_revision", "Revision up to which this process knows the outcome of every write."),
		highest: desc("highest_stamp", "Highest stamp seen on any member."),
		lag: desc("member_behind_stamps",
			"Highest stamp seen on any member minus the highest seen on this member.", "member"),
		watchers: desc("watchers", "Number of watchers."),
		lagging:  desc("lagging_watchers", "Number of watchers that are catching up."),
		events:   desc("watch_events_total", "Events sent to watchers."),
		logBytes: desc("log_bytes", "Memory used by recent events."),
		waiting: desc("waiting_bytes",
			"Memory used by events above the closed revision. At the limit, the lowest revisions are evicted first."),
		pending: desc("pending_stamps", "Stamps seen above the closed revision that wait for earlier ones."),
		grace: desc("grace_seconds",
			"How long this process waits for a missing stamp before it raises a fence."),
		epoch: desc("epoch", "Generation of the clock. It grows with each rebuild."),
		held:  desc("clock_held", "1 while this process holds the clock and allocates stamps in memory."),
		counted: desc("stamps_counted_total",
			"Stamps that this process allocated in memory rather than on the coordinator."),
		leases: desc("leases", "Leases recorded on at least one member."),
		version: desc("topology_version",
			"Version of the topology that this process uses. A move raises it three times."),
		stage: desc("reshard_stage", "1 for the stage of the move under way, otherwise 0.", "stage"),
		fencedMarks: desc("fenced_marks_total",
			"Stamps of any process that were rejected by a fence raised for a missing stamp."),
	}
}

// Observe makes the gauges report the state of p.
func (s *Gauges) Observe(p *Process) { s.p.Store(p) }

// Describe implements prometheus.Collector.
func (s *Gauges) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{s.up, s.coordinatorUp, s.memberUp, s.damaged, s.closed, s.highest, s.lag, s.watchers, s.lagging, s.events, s.logBytes, s.waiting, s.pending, s.grace, s.epoch, s.held, s.counted, s.fencedMarks, s.leases, s.version, s.stage} {
		ch <- d
	}
	s.servers.describe(ch)
}

// Collect implements prometheus.Collector.
func (s *Gauges) Collect(ch chan<- prometheus.Metric) {
	p := s.p.Load()
	if p == nil {
		return
	}
	e := p.Now()
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	boolGauge := func(d *prometheus.Desc, is bool, labels ...string) {
		gauge(d, map[bool]float64{true: 1}[is], labels...)
	}
	stopped := p.Err() != nil
	boolGauge(s.up, !stopped)
	if stopped {
		return // the other values would be stale
	}
	clusters := map[string]*wire.Servers{}
	for name, conn := range e.clusters {
		clusters[name] = conn.Servers
	}
	defer s.servers.collect(e.Stopper.Context(), ch, clusters) // last, because it may wait
	state := e.Record().State()
	gauge(s.version, float64(state.Version))
	for _, stage := range []format.Stage{format.StageCopying, format.StagePurging, format.StageAborting} {
		boolGauge(s.stage, state.Stage == stage, string(stage))
	}
	boolGauge(s.coordinatorUp, e.Clock.Available())
	for _, m := range e.Members {
		boolGauge(s.memberUp, m.Up(), m.Name)
		d := e.guards[m.Index].Reported()
		for _, kind := range damage.Kinds {
			boolGauge(s.damaged, d != nil && d.Kind == kind, m.Name, string(kind))
		}
	}
	f := e.Feeds.Now()
	if f == nil {
		return
	}
	highest := f.Log.Highest()
	gauge(s.closed, float64(f.Log.Closed()))
	gauge(s.highest, float64(highest))
	for _, m := range e.Members {
		gauge(s.lag, float64(highest-f.Log.Position(m.Index).Clock), m.Name)
	}
	watchers, lagging, events := p.hub.Stats()
	gauge(s.watchers, float64(watchers))
	gauge(s.lagging, float64(lagging))
	ch <- prometheus.MustNewConstMetric(s.events, prometheus.CounterValue, float64(events))
	stats := f.Log.Stats()
	gauge(s.logBytes, float64(stats.Bytes))
	gauge(s.waiting, float64(stats.Waiting))
	gauge(s.pending, float64(stats.Pending))
	gauge(s.grace, f.Fencer.Grace().Seconds())
	gauge(s.epoch, float64(e.Clock.Epoch()))
	held, counted := e.Clock.Held()
	gauge(s.held, map[bool]float64{true: 1}[held])
	ch <- prometheus.MustNewConstMetric(s.counted, prometheus.CounterValue, float64(counted))
	gauge(s.leases, float64(e.Leases.Cache().Count()))
	ch <- prometheus.MustNewConstMetric(s.fencedMarks, prometheus.CounterValue, float64(f.Log.FencedMarks()))
}
