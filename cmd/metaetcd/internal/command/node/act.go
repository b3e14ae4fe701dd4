package node

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/child"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file carries out a decision.

// forceTimeout limits how long a forced etcd may take to start.
const forceTimeout = 5 * time.Minute

var errBackingOff = errors.New("etcd has just failed")

// changePace lets a change that etcd refuses for a few seconds be tried at each look.
var changePace = pace{longest: child.MaxDelay}

func (s *server) act(ctx context.Context, d rules.Decision, now rules.Situation) error {
	if d.Action.Runs() {
		if err := s.startOnData(now); err != nil {
			return err
		}
		s.endIdleness(ctx, now)
	}
	return s.backoff.try(d.Action, changePace, func() error { return s.change(ctx, d, now) })
}

// endIdleness makes the cluster commit an entry while our etcd runs, but does not serve. An etcd
// that has installed a snapshot from the leader takes itself for overloaded until it applies the
// next entry. If that happens during its start, it never becomes ready in an idle cluster.
// Listing the alarms goes through Raft, and changes nothing.
func (s *server) endIdleness(ctx context.Context, now rules.Situation) {
	quorums := now.Quorums()
	if now.Own().State != rules.Running || now.Unready < rules.ElectionTime || len(quorums) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, s.probeTimeout)
	defer cancel()
	_, _ = s.clients[quorums[0].Address].AlarmList(ctx) // The next look tries again.
}

// change does what a decision asks beyond running etcd.
func (s *server) change(ctx context.Context, d rules.Decision, now rules.Situation) (err error) {
	has := now.Data
	if d.Action == rules.Force {
		return s.force(ctx, has)
	}
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	switch via := s.clients[d.Via.Address]; d.Action {
	case rules.Bootstrap:
		err = s.found(now)
	case rules.Remove:
		err = s.requestRemoval(ctx, d.Via, now.Servers, d.Target)
	case rules.Join:
		err = s.join(ctx, d.Via, now.Servers, has)
	case rules.Promote:
		_, err = via.MemberPromote(ctx, d.Target)
	case rules.Readdress:
		_, err = via.MemberUpdate(ctx, d.Target, []string{s.address().Peer})
	case rules.Restart:
		s.etcd.Kill(errors.New("it hung, and was killed"))
	case rules.MoveAside:
		err = s.moveAside(has)
	case rules.Discard:
		err = s.discard(now)
	}
	if errors.Is(err, rpctypes.ErrUnhealthy) {
		return errors.New("etcd accepts that only once its servers have been connected for five seconds; " +
			"if this lasts for minutes although all hosts are up, restart the node on another")
	}
	return err
}

// startOnData starts etcd if it is due. If etcd has exited since the node last
// observed it, the start waits for the next observation, because the decision has not
// checked whether it may start.
func (s *server) startOnData(now rules.Situation) error {
	if now.Etcd.Started || !s.etcd.Due() {
		return nil
	}
	if now.IsSole() && len(s.servers) > 1 && !now.Data.RanAlone {
		if err := datadir.MarkAlone(now.Data, ""); err != nil {
			return err
		}
	}
	s.lg.Info("starting etcd", zap.Uint64("committed_index", now.Stored.Index))
	s.startEtcd(now.Data)
	return nil
}

func (s *server) startEtcd(has rules.Data, flags ...string) {
	s.closePlaceholder()
	if s.httpSocket != "" {
		_ = os.MkdirAll(filepath.Dir(s.httpSocket), 0o700) // A temporary directory may have been cleaned up.
	}
	s.etcd.Start(s.etcdCommand(has, flags...))
}

// prepare gets ready to start etcd without data.
func (s *server) prepare(has rules.Data) error {
	if !s.etcd.Due() {
		return errBackingOff
	}
	return s.disk.Prepare(has)
}

func (s *server) found(now rules.Situation) error {
	if err := s.prepare(now.Data); err != nil {
		return err
	}
	if now.Ordered {
		if err := datadir.MarkAlone(now.Data, s.address().Peer); err != nil {
			return err
		}
	}
	// With the token of an earlier founding, one returning directory could win an election.
	s.startEtcd(now.Data, "--initial-cluster-state=new", "--initial-cluster-token="+rand.Text())
	return nil
}

// join adds this server as a learner, and starts it. If it is interrupted, the next
// step finds an identity without data, and removes it.
func (s *server) join(ctx context.Context, q rules.Answer, all rules.Answers, has rules.Data) error {
	// A learner that cannot start would keep the others from joining.
	if err := s.prepare(has); err != nil {
		return err
	}
	var resp *clientv3.MemberAddResponse
	err := s.reconfigure(q, all, func(via clientv3.Cluster) (err error) {
		resp, err = via.MemberAddAsLearner(ctx, []string{s.address().Peer})
		return err
	})
	if err != nil {
		return err
	}
	// etcd takes the member list from any peer. A linearizable read brings each up to date.
	s.probe(ctx, s.self)
	var peers []string
	for _, m := range resp.Members {
		name := fmt.Sprintf("%x", m.ID)
		if m.ID == resp.Member.ID {
			name = s.address().Host
		}
		for _, url := range m.PeerURLs {
			peers = append(peers, name+"="+url)
		}
	}
	s.startEtcd(has, "--initial-cluster="+strings.Join(peers, ","))
	return nil
}

func (s *server) moveAside(has rules.Data) error {
	s.etcd.Stop(0)
	to, err := datadir.MoveAside(has)
	if err != nil {
		return err
	}
	s.lg.Warn("moved the data aside; delete it once the cluster is healthy", zap.String("path", to), runbook.DataAside.Field())
	return nil
}

func (s *server) discard(now rules.Situation) error {
	s.etcd.Stop(0)
	if err := datadir.Discard(now.Data); err != nil || !now.Ordered {
		return err
	}
	return s.disk.Order(rules.Data{}) // the order now means to found alone
}

// force makes a member's server a cluster by itself. It may lack acknowledged
// writes, and a clock that was rebuilt from it would reuse their revisions. So
// before any process can reach it, force deletes a record, which marks the member
// as damaged until it is cut. If force is interrupted, the order is still there.
func (s *server) force(ctx context.Context, has rules.Data) error {
	s.etcd.Stop(child.StopTime)
	if !s.etcd.Due() {
		return errBackingOff
	}
	if err := datadir.MarkAlone(has, s.address().Peer); err != nil {
		return err
	}
	socket := "unix://" + s.disk.OwnFile(".sock")
	s.startEtcd(has, "--force-new-cluster", "--listen-client-urls="+socket)
	defer s.etcd.Stop(child.StopTime)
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
			s.etcd.ResetExits()
			return s.disk.DropOrder()
		}
		if syncutil.Pause(ctx, quickInterval) != nil || !s.etcd.Running() || time.Now().After(deadline) {
			return err
		}
	}
}
