package node

import (
	"context"
	"reflect"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/child"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// interval is the pause between two looks at a server. One change brings the next, so
	// quickInterval applies for quickTime after the decision has changed.
	interval      = time.Second
	quickInterval = interval / 4
	quickTime     = 10 * time.Second
	// calmInterval applies while all is well; see rest. Each such look costs TLS handshakes,
	// because etcd closes idle connections to its peer port.
	calmInterval = 30 * time.Second
)

// server is the node's server of one cluster.
type server struct {
	*cluster
	*node
	self     int // in servers
	disk     datadir.Disk
	settings []string // for etcd
	lg       *zap.Logger
	// httpSocket is a Unix socket on which etcd serves HTTP, or "". run sets it.
	httpSocket string

	published  atomic.Pointer[health]
	looked     chan struct{} // wakes lead when there is new health
	choreStuck atomic.Bool   // the last chore of lead has failed
	chores     journal       // only lead uses it

	// Only supervise uses the rest.
	etcd        *child.Program
	placeholder *placeholder // nil unless it listens
	memory
	backoff actionBackoff
	journal journal
}

func (s *server) address() rules.Address { return s.servers[s.self] }

// supervise keeps the server running until ctx ends. It leaves the member list as
// it is then, so that a restart costs the cluster nothing.
func (s *server) supervise(ctx context.Context) {
	defer s.etcd.Stop(child.StopTime)
	defer s.closePlaceholder()
	for ctx.Err() == nil {
		d := s.step(ctx)
		if ctx.Err() != nil {
			return
		}
		s.journal.note(s.lg, d)
		switch {
		case time.Since(s.journal.changed) < quickTime:
			_ = syncutil.Pause(ctx, quickInterval)
		case d.Message() == "" && s.isWhole():
			s.rest(ctx)
		default:
			_ = syncutil.Pause(ctx, interval)
		}
	}
}

// isWhole reports whether the last look found all listed servers voting, including ours.
func (s *server) isWhole() bool {
	h := s.health()
	return h.ready && h.voters == len(s.servers)
}

// rest waits for calmInterval, or until something about our own server changes. No rule
// acts on a voter that keeps its data, its quorum and its member list, so only the metrics
// and the check of the certificates are late.
func (s *server) rest(ctx context.Context) {
	for range calmInterval / interval {
		if syncutil.Pause(ctx, interval) != nil || !s.isUnchanged(ctx) {
			return
		}
		renewed := *s.published.Load()
		renewed.expires = time.Now().Add(stallTime)
		s.published.Store(&renewed)
		syncutil.Wake(s.looked) // It may have become the leader.
	}
}

// isUnchanged reports whether our own server is as the last look has found it. A slow
// answer counts as a change, so that waiting for it does not delay the next look.
func (s *server) isUnchanged(ctx context.Context) bool {
	if order, err := s.disk.Ordered(); err != nil || order != "" || s.disk.Read() != s.lastData {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, quickInterval)
	defer cancel()
	// A linearizable read wakes all servers, but shows a quorum loss up to an election
	// timeout sooner. The earlier notice matters only for the coordinator, which the
	// nodes replace by themselves.
	own, err := s.askMemberList(ctx, s.address(), s.name == rules.CoordinatorName)
	return err == nil && reflect.DeepEqual(own.Members, s.published.Load().servers[s.self].Members)
}

// step looks at the disk and the cluster, decides, and acts. If that fails, the result says why.
func (s *server) step(ctx context.Context) rules.Decision {
	now, err := s.observe(ctx)
	d := rules.Decide(now)
	if err != nil {
		d = rules.Because(rules.Wait, "%v", err).
			StuckUntil("check the disk, the permissions, the certificates, and that no other program has the port")
	}
	s.remember(d)
	s.publish(now, d)
	switch err := s.act(ctx, d, now); {
	case err != nil:
		d = d.Failed(err)
		s.publish(now, d)
	case d.Action != rules.Wait && d.Action != rules.Run:
		s.metrics.actions.WithLabelValues(s.name, string(d.Action)).Inc()
	}
	return d
}

// journal logs a decision when it changes, and again each minute while it lasts.
type journal struct {
	last            string
	changed, logged time.Time
}

func (j *journal) note(lg *zap.Logger, d rules.Decision) {
	message := d.Message()
	if message != j.last {
		j.last = message
		j.changed = time.Now()
	} else if message == "" || time.Since(j.logged) < time.Minute {
		return
	}
	j.logged = time.Now()
	switch field := zap.String("action", string(d.Action)); {
	case message == "":
		lg.Info("running", field)
	case d.Stuck:
		lg.Warn(message, field, runbook.NodeStuck.Field())
	case d.Remedy != "":
		lg.Info(message, field, runbook.NodeStuck.Field())
	default:
		lg.Info(message, field)
	}
}
