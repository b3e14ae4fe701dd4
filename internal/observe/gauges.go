package observe

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Gauges reports a process's current state at each scrape.
type Gauges struct {
	now     func() *Subject
	servers serverGauges

	up, coordinatorUp, memberUp, damaged, spaceLevel, closed, highest, lag, watchers, lagging            *prometheus.Desc
	events, logBytes, waiting, pending, grace, epoch, held, counted, fencedMarks, leases, version, stage *prometheus.Desc
}

// NewGauges returns gauges for the subject that now returns. They report nothing while
// that is nil.
func NewGauges(now func() *Subject) *Gauges {
	desc := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc(prometheus.BuildFQName(MetricsNamespace, "", name), help, labels, nil)
	}
	return &Gauges{
		now:     now,
		servers: newServerGauges(),
		up:      desc("up", "1 while the client is running, 0 after it has stopped because of an error."),
		coordinatorUp: desc("coordinator_up",
			"1 if the coordinator responded to this process's last request, otherwise 0."),
		memberUp: desc("member_up", "1 while this process's watch stream to the member is up, otherwise 0.",
			"member"),
		damaged: desc("member_damaged", "1 for the cause of the member's damage, otherwise 0.", "member", "cause"),
		spaceLevel: desc("member_space_level",
			"Use of the member's space reserve: 0 none, 1 new keys are refused, 2 also large updates and leases, 3 all puts.", "member"),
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
			"Stamps of any process that were rejected by a fence raised for a missing stamp, unless their writer was late just once."),
	}
}

// Describe implements prometheus.Collector.
func (g *Gauges) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		g.up, g.coordinatorUp, g.memberUp, g.damaged, g.spaceLevel, g.closed, g.highest, g.lag, g.watchers, g.lagging,
		g.events, g.logBytes, g.waiting, g.pending, g.grace, g.epoch, g.held, g.counted, g.fencedMarks, g.leases, g.version, g.stage,
	} {
		ch <- d
	}
	g.servers.describe(ch)
}

// Collect implements prometheus.Collector.
func (g *Gauges) Collect(ch chan<- prometheus.Metric) {
	s := g.now()
	if s == nil {
		return
	}
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	boolGauge := func(d *prometheus.Desc, is bool, labels ...string) {
		gauge(d, oneIf(is), labels...)
	}
	stopped := s.Err() != nil
	boolGauge(g.up, !stopped)
	if stopped {
		return // the other values would be stale
	}
	clusters := map[string]*wire.Servers{}
	for name, conn := range s.Clusters {
		clusters[name] = conn.Servers
	}
	defer g.servers.collect(s.Stopper.Context(), ch, clusters) // last, because it may wait
	state := s.Record.State()
	gauge(g.version, float64(state.Version))
	for _, stage := range []format.Stage{format.StageCopying, format.StagePurging, format.StageAborting} {
		boolGauge(g.stage, state.Stage == stage, string(stage))
	}
	boolGauge(g.coordinatorUp, s.Clock.Available())
	for _, m := range s.Members {
		boolGauge(g.memberUp, m.Up(), m.Name)
		if level, known := m.Reserve.Level(); known {
			gauge(g.spaceLevel, float64(level), m.Name)
		}
		d := s.Guards[m.Index].Reported()
		for _, kind := range damage.Kinds {
			boolGauge(g.damaged, d != nil && d.Kind == kind, m.Name, string(kind))
		}
	}
	f := s.Feeds.Now()
	if f == nil {
		return
	}
	highest := f.Log.Highest()
	gauge(g.closed, float64(f.Log.Closed()))
	gauge(g.highest, float64(highest))
	for _, m := range s.Members {
		gauge(g.lag, float64(highest-f.Log.Position(m.Index).Clock), m.Name)
	}
	watchers, lagging, events := s.Hub.Stats()
	gauge(g.watchers, float64(watchers))
	gauge(g.lagging, float64(lagging))
	ch <- prometheus.MustNewConstMetric(g.events, prometheus.CounterValue, float64(events))
	stats := f.Log.Stats()
	gauge(g.logBytes, float64(stats.Bytes))
	gauge(g.waiting, float64(stats.Waiting))
	gauge(g.pending, float64(stats.Pending))
	gauge(g.grace, f.Fencer.Grace().Seconds())
	gauge(g.epoch, float64(s.Clock.Epoch()))
	held, counted := s.Clock.Held()
	boolGauge(g.held, held)
	ch <- prometheus.MustNewConstMetric(g.counted, prometheus.CounterValue, float64(counted))
	gauge(g.leases, float64(s.Leases.Cache().Count()))
	ch <- prometheus.MustNewConstMetric(g.fencedMarks, prometheus.CounterValue, float64(f.Log.FencedMarks()))
}

// oneIf returns the value of a gauge that reports a condition.
func oneIf(condition bool) float64 {
	if condition {
		return 1
	}
	return 0
}
