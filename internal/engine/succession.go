package engine

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/crosstxn"
	"github.com/metaetcd/metaetcd/internal/reshard"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file replaces the coordinator. There may be no clock, so it opens no
// engine. See docs/architecture/recovery.md.

// ErrCoordinatorInUse means that every freeze was ended by another process.
var ErrCoordinatorInUse = errors.New("metaetcd: other processes keep ending the freeze; if they use the old " +
	"coordinator, configure an address at which it responds, or switch it off")

const lostTooHint = "all members are needed, so if it is lost too, " +
	"replace both with `metaetcd member replace --new-coordinator URL`"

// maxSeizures is how many freezes ReplaceCoordinator attempts.
const maxSeizures = 4

// CoordinatorChange is the result of ReplaceCoordinator.
type CoordinatorChange struct {
	From, To    uint64 // etcd cluster IDs; equal if nothing had to change
	OldStopped  bool   // the old coordinator has neither a clock nor timers
	MoveAborted bool   // a move is being aborted
}

// succession is one call of ReplaceCoordinator.
type succession struct {
	*Process // without an engine
	next     *connection
	change   CoordinatorChange
}

// ReplaceCoordinator makes the empty etcd behind next the coordinator of the meta
// cluster that cfg names. The configured coordinator need not respond.
func ReplaceCoordinator(ctx context.Context, cfg Config, next *clientv3.Client) (CoordinatorChange, error) {
	s := &succession{Process: newProcess(cfg)} //nolint:contextcheck // Close ends it
	defer s.Close()
	s.next = s.conns.of(next)
	t, err := s.anyTopology(ctx)
	if err == nil {
		s.change.To, err = etcdIDOf(ctx, next, s.logger)
	}
	for seizures := 0; err == nil; {
		var frozen bool
		frozen, err = s.attempt(ctx, t)
		if later, ok := errors.AsType[*topology.LaterVersionError](err); ok {
			t, err = later.Record, nil
			continue
		}
		overtaken := errors.Is(err, clock.ErrOvertaken)
		if !frozen || ctx.Err() != nil || !overtaken && !wire.IsTransient(err) {
			break
		}
		if seizures++; seizures == maxSeizures {
			if overtaken {
				err = ErrCoordinatorInUse
			}
			break
		}
		s.logger.Warn("failed to replace the coordinator; trying again", zap.Error(err))
		// Another replacer may be waiting in its own freeze.
		err = syncutil.Pause(ctx, clock.DistrustWait+clock.FreezeTimeout/2+rand.N(clock.FreezeTimeout))
	}
	return s.change, err
}

// anyTopology returns the record of the first configured member that has one or, as
// they may all have left, the coordinator's copy. It may be outdated.
func (p *Process) anyTopology(ctx context.Context) (format.TopologyRecord, error) {
	members := p.cfg.Members
	if len(members) == 0 {
		return format.TopologyRecord{}, &topology.Error{Kind: topology.ErrConfig, Got: "there are no members"}
	}
	t, failures := syncutil.Quickest(ctx, len(members), func(
		ctx context.Context, i int,
	) (format.TopologyRecord, error) {
		return topology.Stored(ctx, p.conns.configured[members[i].Name].topologyMember(members[i].Name))
	})
	if len(failures) == 0 {
		return t, nil
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	stored, _ := clock.ReadLayout(ctx, p.conns.configuredCoordinator.PlainKV())
	if t, err := format.ParseTopology(stored); err == nil {
		return t, nil
	}
	return t, failures[0]
}

// etcdIDOf returns the cluster ID that the endpoints of a client respond with.
func etcdIDOf(ctx context.Context, cli *clientv3.Client, lg *zap.Logger) (id uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, newAddressTimeout)
	defer cancel()
	replies, err := wire.Identify(ctx, cli, anyEtcd{})
	if err != nil {
		return 0, fmt.Errorf("metaetcd: the new coordinator: %w", err)
	}
	first := ""
	for _, r := range replies {
		switch {
		case r.Err != nil:
			lg.Warn("an endpoint of the new coordinator could not be checked", zap.String("endpoint", r.Endpoint), zap.Error(r.Err))
		case first == "":
			first, id = r.Endpoint, r.Value.GetClusterId()
		case r.Value.GetClusterId() != id:
			return 0, &topology.Error{Kind: topology.ErrConfig, Got: fmt.Sprintf(
				"the new coordinator's endpoints lead to different etcd clusters: %s to %x, and %s to %x",
				first, id, r.Endpoint, r.Value.GetClusterId())}
		}
	}
	return id, nil
}

// anyEtcd is a wire.Identity that every server has.
type anyEtcd struct{}

func (anyEtcd) Probe() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte{0}, CountOnly: true} }

func (anyEtcd) Check(*pb.RangeResponse) *wire.RefusedError { return nil }

// attempt checks everything against a version of the topology, and tries to commit
// the next. frozen reports that the checks have passed.
func (s *succession) attempt(ctx context.Context, t format.TopologyRecord) (frozen bool, err error) {
	// A competitor may adopt the same etcd. The members show that if they are read
	// afterwards.
	unfit := topology.CheckSuccessor(ctx, s.next.topologyMember(coordinatorName), t.ClusterID, false)
	e, err := s.withMembers(ctx, t)
	if ctx.Err() == nil && (wire.IsTransient(err) || errors.Is(err, topology.ErrLostMember)) {
		return false, fmt.Errorf("%w; %s", err, lostTooHint)
	}
	if err != nil {
		return false, err
	}
	if s.change.From == 0 {
		s.change.From = t.CoordinatorID
	}
	s.change.MoveAborted = t.State().Stage == format.StageAborting
	switch {
	case t.CoordinatorID == s.change.To:
		return false, s.confirm(ctx, e)
	case t.CoordinatorID != s.change.From:
		return false, &topology.Error{Kind: topology.ErrConfig, Got: fmt.Sprintf(
			"another call has replaced the coordinator meanwhile, with %q", t.CoordinatorEndpoints())}
	case unfit != nil:
		return false, unfit
	}
	for _, m := range e.Members {
		if id, err := s.etcdIDAt(ctx, e.clusters[m.Name]); err != nil {
			return false, wire.WithMember(m.Name, err)
		} else if id == s.change.To {
			return false, &topology.Error{
				Kind: topology.ErrSameCluster, Member: m.Name, Got: fmt.Sprintf("%x, as the new coordinator", id),
			}
		}
	}
	return true, s.commit(ctx, e)
}

func (s *succession) etcdIDAt(ctx context.Context, conn *connection) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, newAddressTimeout)
	defer cancel()
	resp, err := conn.PlainKV().Range(ctx, anyEtcd{}.Probe())
	return resp.GetHeader().GetClusterId(), err
}

// withMembers returns an engine that has only the members of t, once all of them
// have shown that t is in force. It needs no shutDown.
func (p *Process) withMembers(ctx context.Context, t format.TopologyRecord) (*Engine, error) {
	e := &Engine{Process: p, Stopper: p.stopper, maxTxnOps: topology.MinTxnOps}
	if err := e.connectMembers(ctx, t); err != nil {
		return nil, err
	}
	err := syncutil.FanOut(ctx, len(t.Members), func(ctx context.Context, i int) error {
		name := t.Members[i].Name
		has, err := topology.Read(ctx, e.clusters[name].topologyMember(name), t, 0)
		if err == nil && has.Version() > t.Version() {
			return &topology.LaterVersionError{Record: has}
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	var names []string
	for _, m := range p.cfg.Members {
		names = append(names, m.Name)
	}
	if _, err := topology.CheckConfig(t, names, topology.Spec{}); err != nil {
		return nil, err
	}
	ring, other, err := ringsOf(t.Layout(), t.State().Other)
	if err != nil {
		return nil, err
	}
	e.ring = ring
	for i, name := range ring.Names() {
		cfg := e.memberConfig(e.clusters[name], name, i, member.NewStrays(ring, other, i))
		e.Members = append(e.Members, member.New(cfg))
	}
	return e, nil
}

// commit makes one attempt to commit the next version, and then stops the old
// coordinator's timers.
func (s *succession) commit(ctx context.Context, e *Engine) error {
	t := e.record
	handover := &clock.Handover{
		ClusterID: t.ClusterID,
		New:       s.next.only(clock.Identity{ClusterID: t.ClusterID, CoordinatorID: s.change.To}).PlainKV(),
	}
	defer handover.Thaw(ctx)
	old, err := s.conns.findCoordinator(ctx, t, false)
	var witnesses *damage.Monitor
	if err == nil {
		handover.Old = old.PlainKV()
		if witnesses, err = e.judgeByWitnesses(ctx, handover.Old); err != nil {
			return err
		}
	}
	next := reshard.Succession{Handover: handover, EtcdID: s.change.To, Endpoints: s.next.endpoints()}
	for _, m := range e.Members {
		next.Members = append(next.Members, clock.Member{Name: m.Name, KV: m.KV, Highest: m.HighestStamp})
	}
	drainer := crosstxn.New(crosstxn.Config{
		Stopper:   e.Stopper,
		Members:   e.Members,
		Ring:      e.ring,
		MaxTxnOps: e.maxTxnOps,
		Timeout:   s.timeout,
		Logger:    s.logger,
	})
	committed, err := s.NewMover().ReplaceCoordinator(ctx, &reshard.View{TopologyRecord: t, Drain: drainer.Drain}, next)
	if err != nil {
		return err
	}
	s.change.MoveAborted = committed.State().Stage == format.StageAborting
	if handover.Old != nil {
		s.carryOver(ctx, witnesses, committed, handover.New)
		handover.Thaw(ctx) // Writes need not wait for a request per lease.
		s.change.OldStopped = s.stopTimers(ctx, e, old, t.CoordinatorID) && handover.Ended()
	}
	return nil
}

// confirm handles a new coordinator that has the recorded cluster ID. An earlier
// call may have adopted it, and died before it had stopped the old one's timers.
func (s *succession) confirm(ctx context.Context, e *Engine) error {
	t, given, configured := e.record, s.next.endpoints(), s.conns.configuredCoordinator
	found, err := clock.Inspect(ctx, s.next.PlainKV(), t.ClusterID)
	if err != nil {
		return err
	}
	known := slices.Concat(t.CoordinatorEndpoints(), configured.endpoints())
	if found.Cluster == 0 && !slices.ContainsFunc(given, func(url string) bool { return slices.Contains(known, url) }) {
		// Processes could not tell the two apart, and each might get a clock.
		return &topology.Error{
			Kind: topology.ErrSameCluster,
			Got:  fmt.Sprintf("%x, as the old coordinator", found.EtcdID),
		}
	}
	probing, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	old, err := clock.Inspect(probing, configured.PlainKV(), t.ClusterID)
	if err == nil && old.Cluster == t.ClusterID && old.EtcdID != t.CoordinatorID {
		conn := configured.only(clock.Identity{ClusterID: t.ClusterID, CoordinatorID: old.EtcdID})
		s.change.OldStopped = s.stopTimers(ctx, e, conn, old.EtcdID) && old.Epoch == 0
	}
	return nil
}

// These limit the concurrent requests of stopTimers, and its duration.
const maxRevokes, stopTimersTimeout = 256, time.Minute

// stopTimers revokes the leases of a coordinator that has been replaced, and
// reports whether all are gone. A process that is cut off from the members would
// otherwise keep acknowledging keep-alives there.
//
// It may have done so since the lease's new timer began, so that one is renewed
// after the old one is gone. If it has not begun yet, it needs no renewal.
func (s *succession) stopTimers(ctx context.Context, e *Engine, old *connection, etcdID uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, stopTimersTimeout)
	defer cancel()
	timers, err := old.Lease().LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if err != nil {
		return false
	}
	// Another call may have adopted the etcd again, and given it these timers.
	home := e.record.Home()
	if t, err := topology.Stored(ctx, e.clusters[home].topologyMember(home)); err != nil || t.CoordinatorID == etcdID {
		return false
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxRevokes)
	for _, timer := range timers.Leases { // in order of expiry
		g.Go(func() error {
			_, err := old.Lease().LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: timer.ID})
			if err != nil && !errors.Is(err, rpctypes.ErrGRPCLeaseNotFound) {
				return err
			}
			_, err = s.next.client.KeepAliveOnce(ctx, clientv3.LeaseID(timer.ID))
			if errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return nil
			}
			return err
		})
	}
	return g.Wait() == nil
}
