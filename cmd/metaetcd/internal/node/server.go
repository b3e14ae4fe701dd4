package node

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/configfile"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// interval is the pause between two looks at a server.
	interval = time.Second
	// forceTimeout limits how long a forced etcd may take to start.
	forceTimeout = 5 * time.Minute
)

// server is the node's server of one cluster.
type server struct {
	*cluster
	*node
	self     int // in servers
	disk     disk
	settings []string // for etcd
	lg       *zap.Logger

	health     atomic.Pointer[health]
	choreStuck atomic.Bool // the last chore of lead has failed
	chores     journal     // only lead uses it

	// Only supervise uses the rest.
	etcd        *child
	placeholder *placeholder // nil unless it listens
	hadQuorum   time.Time    // or when the server last had no data
	journal     journal
}

func (s *server) address() address { return s.servers[s.self] }

// supervise keeps the server running until ctx ends. It leaves the member list as
// it is then, so that a restart costs the cluster nothing.
func (s *server) supervise(ctx context.Context) {
	defer s.etcd.stop(stopTime)
	defer s.closePlaceholder()
	for s.hadQuorum = time.Now(); ; {
		d, err := s.step(ctx)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			d.why = fmt.Sprintf("cannot %s: %v", strings.ReplaceAll(string(d.action), "_", " "), err)
		} else if d.action != wait && d.action != run {
			s.metrics.actions.WithLabelValues(s.name, string(d.action)).Inc()
		}
		s.journal.note(s.lg, d)
		if syncutil.Pause(ctx, interval) != nil {
			return
		}
	}
}

// step looks at the disk and the cluster, decides, and acts.
func (s *server) step(ctx context.Context) (decision, error) {
	// The disk comes first: a member list that is read later has every identity in it.
	wasRunning := s.etcd.running()
	has, err := s.disk.read()
	if err != nil {
		s.closePlaceholder()
		d := stuck(wait, "cannot read the data: %v; if it is lost, remove %s", err, s.disk.home())
		s.publish(situation{servers: s.probe(ctx, s.self), self: s.self}, d)
		return d, nil
	}
	if has.starting && wasRunning {
		return because(wait, "etcd is starting"), nil
	}
	now, err := s.observe(ctx, has)
	if err != nil {
		s.publish(now, decision{why: err.Error(), stuck: true})
		return decision{action: wait}, err
	}
	d := decide(now)
	s.publish(now, d)
	return d, s.act(ctx, d, has)
}

// observe gathers the situation, and makes the placeholder tell the truth about has.
func (s *server) observe(ctx context.Context, has data) (now situation, err error) {
	order := s.disk.ordered()
	now = situation{name: s.name, coordinator: s.name == coordinatorName, data: has, self: s.self, ordered: order == has.identity()}
	if has.kind != noData || s.placeholder != nil && s.placeholder.founding != now.ordered {
		s.closePlaceholder()
	}
	if has.kind == hasLog {
		err = has.settle()
	} else {
		s.etcd.stop(0) // its data has vanished
	}
	if has.kind == noData && s.placeholder == nil {
		s.placeholder, err = s.newPlaceholder(now.ordered)
	}
	if s.placeholder != nil {
		now.quiet, now.caller = s.placeholder.quiet()
	}
	now.leaderless = time.Since(s.hadQuorum)
	if now.coordinator && has.kind == hasLog && now.leaderless >= shortPatience {
		now.lostMembers = s.lostMembers(ctx) // before the probe, which must be fresh
	}
	now.servers = s.probe(ctx, s.self)

	quorums := now.servers.quorums()
	if has.kind == hasLog {
		quorums = quorums.of(has.clusterID)
	}
	if has.kind != hasLog || len(quorums) > 0 {
		s.hadQuorum, now.leaderless = time.Now(), 0
	}
	if order != "" && (!now.ordered || len(quorums) > 0) {
		now.ordered, err = false, errors.Join(err, s.disk.dropOrder())
	}
	return now, err
}

func (s *server) closePlaceholder() {
	if s.placeholder != nil {
		_ = s.placeholder.http.Close()
		s.placeholder = nil
	}
}

func (s *server) act(ctx context.Context, d decision, has data) (err error) {
	if d.action == force {
		return s.force(ctx, has)
	}
	if d.action == run || d.action == promote || d.action == readdress {
		s.etcd.start(s.etcdCommand(has))
	}
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	switch via := s.clients[d.via.address]; d.action {
	case found:
		// With the token of an earlier founding, one returning directory could win an election.
		return s.startEmpty(has, "--initial-cluster-state=new", "--initial-cluster-token="+rand.Text())
	case remove:
		_, err = via.MemberRemove(ctx, d.target)
	case join:
		err = s.join(ctx, via, has)
	case promote:
		_, err = via.MemberPromote(ctx, d.target)
	case readdress:
		_, err = via.MemberUpdate(ctx, d.target, []string{s.address().peer})
	case moveAside:
		s.etcd.stop(0)
		var to string
		if to, err = has.moveAside(); err == nil {
			s.lg.Warn("moved the data aside; delete it once the cluster is whole", zap.String("path", to))
		}
	case discard:
		s.etcd.stop(0)
		if err = has.discard(); err == nil && s.disk.ordered() == has.identity() {
			err = s.disk.order(data{}) // it now means to found alone
		}
	}
	if errors.Is(err, rpctypes.ErrUnhealthy) {
		return errors.New("etcd accepts that only once its servers have been connected for five seconds")
	}
	return err
}

var errBackingOff = errors.New("etcd has just failed")

func (s *server) startEmpty(has data, flags ...string) error {
	if !s.etcd.due() {
		return errBackingOff
	}
	if err := s.disk.prepare(has); err != nil {
		return err
	}
	s.closePlaceholder()
	s.etcd.start(s.etcdCommand(has, flags...))
	return nil
}

// join adds this server as a learner, and starts it. If it is interrupted, the next
// step finds an identity without data, and removes it.
func (s *server) join(ctx context.Context, via *clientv3.Client, has data) error {
	if !s.etcd.due() {
		return errBackingOff
	}
	// A learner that cannot start would keep the others from joining.
	if err := s.disk.prepare(has); err != nil {
		return err
	}
	resp, err := via.MemberAddAsLearner(ctx, []string{s.address().peer})
	if err != nil {
		return err
	}
	// etcd takes the member list from any peer. A linearizable read brings each up to date.
	s.probe(ctx, s.self)
	var peers []string
	for _, m := range resp.Members {
		name := fmt.Sprintf("%x", m.ID)
		if m.ID == resp.Member.ID {
			name = s.address().host
		}
		for _, url := range m.PeerURLs {
			peers = append(peers, name+"="+url)
		}
	}
	return s.startEmpty(has, "--initial-cluster="+strings.Join(peers, ","))
}

// force makes a member's server a cluster by itself. It may lack acknowledged
// writes, and a clock that was rebuilt from it would reuse their revisions. So
// before any process can reach it, force deletes a record, which marks the member
// as damaged until it is cut. If force is interrupted, the order is still there.
func (s *server) force(ctx context.Context, has data) error {
	s.etcd.stop(stopTime)
	if !s.etcd.due() {
		return errBackingOff
	}
	socket := "unix://" + s.disk.own(".sock")
	s.etcd.start(s.etcdCommand(has, "--force-new-cluster", "--listen-client-urls="+socket))
	defer s.etcd.stop(stopTime)
	client, err := configfile.Dialer{}.Dial(ctx, configfile.Cluster{Endpoints: []string{socket}})
	if err != nil {
		return err
	}
	defer client.Close()
	for deadline := time.Now().Add(forceTimeout); ; {
		once, cancel := context.WithTimeout(ctx, probeTimeout)
		_, err := client.Delete(once, format.KeyLock)
		cancel()
		if err == nil {
			s.hadQuorum = time.Now()
			return s.disk.dropOrder()
		}
		if syncutil.Pause(ctx, interval/4) != nil || !s.etcd.running() || time.Now().After(deadline) {
			return err
		}
	}
}

// journal logs a decision when it changes, and again each minute while it lasts.
type journal struct {
	last string
	when time.Time
}

func (j *journal) note(lg *zap.Logger, d decision) {
	if d.why == j.last && (d.why == "" || time.Since(j.when) < time.Minute) {
		return
	}
	j.last, j.when = d.why, time.Now()
	switch field := zap.String("action", string(d.action)); {
	case d.why == "":
		lg.Info("running", field)
	case d.stuck:
		lg.Warn(d.why, field)
	default:
		lg.Info(d.why, field)
	}
}
