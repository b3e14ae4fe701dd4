package node

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// stallTime is how long a step may take. A step that takes longer is blocked on the
// disk, or on an etcd that is blocked on the disk.
const stallTime = time.Minute

// health is what a node last saw of one of its servers.
type health struct {
	ready   bool // it is a voter with a leader
	refuses bool // new TLS connections, while the established ones may work
	learner bool
	stuck   bool
	voters  int // the listed servers of its cluster that are ready
	aside   int
	why     string
	servers rules.Answers
	expires time.Time
}

func (s *server) publish(now rules.Situation, d rules.Decision) {
	h := &health{stuck: d.Stuck, why: d.Message(), aside: now.Aside, servers: now.Servers, expires: time.Now().Add(stallTime)}
	h.refuses = now.Faults.KeyPair != nil
	if d.Action == rules.Force {
		h.expires = h.expires.Add(forceTimeout)
	}
	for _, a := range now.Quorums() {
		me, _ := a.Members.ByID(now.Data.MemberID)
		h.learner = me.IsLearner
		if m, _ := a.Members.ByID(a.MemberID); m.IsAt(a.Address) {
			h.voters++
			h.ready = h.ready || a.Address == s.address() && d.Action == rules.Run
		}
	}
	s.published.Store(h)
	syncutil.Wake(s.looked)
}

// stalled stands in for the decision of a step that does not end.
var stalled = rules.Because(rules.Wait, "the node has not been able to look at this server for a minute").
	StuckUntil("check whether its disk hangs, and replace that or restart the host")

// health returns what publish has last stored, unless that is too old to mean anything.
func (s *server) health() *health {
	h := s.published.Load()
	if time.Now().After(h.expires) {
		return &health{stuck: true, why: stalled.Message(), aside: h.aside, expires: h.expires}
	}
	return h
}

type metrics struct {
	registry       *prometheus.Registry
	actions, exits *prometheus.CounterVec
	failing        *prometheus.GaugeVec
}

func newMetrics() metrics {
	r := prometheus.NewRegistry()
	r.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return metrics{
		registry: r,
		actions: promauto.With(r).NewCounterVec(prometheus.CounterOpts{
			Name: "metaetcd_node_actions_total", Help: "Changes that the node has made to an etcd cluster or to its server's data.",
		}, []string{"etcd", "action"}),
		exits: promauto.With(r).NewCounterVec(prometheus.CounterOpts{
			Name: "metaetcd_node_child_exits_total", Help: "Times that a child has exited without being told to.",
		}, []string{"child"}),
		failing: promauto.With(r).NewGaugeVec(prometheus.GaugeOpts{
			Name: "metaetcd_node_action_failing", Help: "1 while an action is due, but fails or lacks room on the disk.",
		}, []string{"etcd", "action"}),
	}
}

// newActionBackoff returns an actionBackoff for one loop of a cluster's server.
func (m metrics) newActionBackoff(cluster string) actionBackoff {
	failing := m.failing.MustCurryWith(prometheus.Labels{"etcd": cluster})
	failing.WithLabelValues(string(rules.Defragment)) // so that the metric exists before the first failure
	return actionBackoff{failing: failing}
}

// watch adds the gauges of a server.
func (m metrics) watch(s *server) {
	gauge := func(name, help string, value func(*health) int) {
		promauto.With(m.registry).NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help, ConstLabels: prometheus.Labels{"etcd": s.name}},
			func() float64 { return float64(value(s.health())) })
	}
	gauge("metaetcd_node_server_ready", "1 if the server is a voter with a leader.", func(h *health) int { return oneIf(h.ready) })
	gauge("metaetcd_node_server_learner", "1 if the server is a learner.", func(h *health) int { return oneIf(h.learner) })
	gauge("metaetcd_node_server_stuck", "1 if the node is stuck until the operator acts. Its log says why.",
		func(h *health) int { return oneIf(h.stuck || s.choreStuck.Load()) })
	gauge("metaetcd_node_voters", "Listed servers of the cluster that are voters with a leader.", func(h *health) int { return h.voters })
	gauge("metaetcd_node_listed_servers", "Servers of the cluster in the file.", func(*health) int { return len(s.servers) })
	gauge("metaetcd_node_data_aside", "Directories that the node has moved aside.", func(h *health) int { return h.aside })
}

// oneIf returns the value of a gauge that reports a condition.
func oneIf(condition bool) int {
	if condition {
		return 1
	}
	return 0
}

func (n *node) routes() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", n.readyz)
	mux.Handle("GET /metrics", promhttp.HandlerFor(n.metrics.registry, promhttp.HandlerOpts{}))
	for _, s := range n.local {
		mux.HandleFunc("GET /metrics/"+s.name, s.etcdMetrics)
	}
	return mux
}

// readyz ignores spares, unless the node has nothing else. A new spare waits for
// all of its hosts, which would hold up restarting them in turn.
func (n *node) readyz(w http.ResponseWriter, r *http.Request) {
	code, report := http.StatusOK, ""
	for _, s := range n.local {
		h := s.health()
		if h.ready && !h.refuses {
			report += fmt.Sprintf("[+]%s ok\n", s.name)
			continue
		}
		why := cmp.Or(h.why, "it is not a voter with a leader")
		if h.stuck {
			why += runbook.NodeStuck.See()
		}
		report += fmt.Sprintf("[-]%s failed: %s\n", s.name, why)
		if !s.spare || n.local[0].spare {
			code = http.StatusServiceUnavailable
		}
	}
	if n.serve != nil {
		if err := n.askServe(r.Context()); err == nil {
			report += "[+]serve ok\n"
		} else {
			report += fmt.Sprintf("[-]serve failed: %v\n", err)
			code = http.StatusServiceUnavailable
		}
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(code)
	fmt.Fprint(w, report)
}

// etcdMetrics passes on the metrics of the server, whose own endpoint needs a
// certificate that gives full access.
func (s *server) etcdMetrics(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), changeTimeout)
	defer cancel()
	resp, err := s.getMetrics(ctx)
	if err != nil {
		http.Error(w, rootCause(err).Error(), http.StatusBadGateway)
		return
	}
	defer func() { _ = resp.Body.Close() }()
	w.Header().Set("Content-Type", resp.Header.Get("Content-Type"))
	w.WriteHeader(resp.StatusCode)
	_, _ = io.Copy(w, resp.Body)
}
