package replace

import (
	"cmp"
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

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file replaces the coordinator while all members are intact.

// ErrCoordinatorInUse means that every freeze was ended by another process.
var ErrCoordinatorInUse = errors.New("metaetcd: other processes keep ending the freeze; if they use the old " +
	"coordinator, configure an address at which it responds, or switch it off")

const lostTooHint = "all members are needed: " + repairFirst +
	"replace both with `metaetcd member replace --new-coordinator URL`"

const (
	// maxFreezes is how many freezes Coordinator attempts.
	maxFreezes = 4
	// newAddressTimeout is how long the new coordinator may take to respond. A wrong
	// address should fail quickly.
	newAddressTimeout = 5 * time.Second
)

// CoordinatorChange is the result of Coordinator.
type CoordinatorChange struct {
	From, To     uint64 // etcd cluster IDs; equal if it was the coordinator already
	OldStopped   bool   // the old coordinator has neither a clock nor timers
	MoveAborted  bool   // a move is being aborted
	NewEndpoints bool   // it was the coordinator already, but other endpoints were recorded
}

// succession is one call of Coordinator.
type succession struct {
	dir    *directory.Directory
	logger *zap.Logger
	next   *directory.Conn
	change CoordinatorChange
}

// Coordinator makes the empty etcd behind next the coordinator of the meta cluster that
// dir knows. The configured coordinator need not respond. If an earlier call has adopted
// the etcd, Coordinator only corrects its recorded endpoints.
func Coordinator(ctx context.Context, dir *directory.Directory, next *clientv3.Client, logger *zap.Logger) (CoordinatorChange, error) {
	s := &succession{dir: dir, logger: logger, next: dir.Of("", next)}
	t, err := s.anyTopology(ctx)
	if err == nil {
		s.change.To, err = etcdIDOf(ctx, next, logger)
	}
	for freezes := 0; err == nil; {
		var c *freeze.Change
		if c, err = s.plan(ctx, t); c != nil {
			err = s.commit(ctx, *c)
		}
		if later, ok := errors.AsType[*topology.LaterVersionError](err); ok {
			t, err = later.Record, nil
			continue
		}
		if c == nil || ctx.Err() != nil || !freeze.Interrupted(err) {
			break
		}
		if freezes++; freezes == maxFreezes {
			if errors.Is(err, clock.ErrOvertaken) {
				err = ErrCoordinatorInUse
			}
			break
		}
		logger.Warn("failed to replace the coordinator; trying again", zap.Error(err))
		// Another replacer may be waiting in its own freeze.
		err = syncutil.Pause(ctx, clock.DistrustWait+clock.FreezeTimeout/2+rand.N(clock.FreezeTimeout))
	}
	return s.change, err
}

// anyTopology returns a version of the topology, which may be outdated. To look for the
// newest would mean waiting for the old coordinator. Without that, the first member decides
// which meta cluster is meant, if it responds.
func (s *succession) anyTopology(ctx context.Context) (format.TopologyRecord, error) {
	members := s.dir.Configured()
	if len(members) == 0 {
		return format.TopologyRecord{}, invalid("", "there are no members")
	}
	soon, cancel := context.WithTimeout(ctx, directory.Grace)
	defer cancel()
	if t, err := members[0].Topology(soon); err == nil {
		return t, nil
	}
	ctx, cancel = context.WithTimeout(ctx, bulk.RequestTimeout)
	defer cancel()
	t, err := s.dir.Any(ctx, directory.Search{})
	if errors.Is(err, directory.ErrNoTopology) {
		err = &topology.Error{Kind: topology.ErrLostMember, Member: members[0].Name}
	}
	return t, err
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
			return 0, invalid("", "the new coordinator's endpoints lead to different etcd clusters: %s to %x, and %s to %x",
				first, id, r.Endpoint, r.Value.GetClusterId())
		}
	}
	return id, nil
}

// anyEtcd is a wire.Identity that every server has.
type anyEtcd struct{}

func (anyEtcd) Probe() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte{0}, CountOnly: true} }

func (anyEtcd) Check(*pb.RangeResponse) *wire.RefusedError { return nil }

// plan checks everything against a version of the topology, and returns the change that
// follows it, or nil if none is needed.
func (s *succession) plan(ctx context.Context, t format.TopologyRecord) (*freeze.Change, error) {
	// A competitor may adopt the same etcd. The members show that if they are read
	// afterwards.
	unfit := topology.CheckSuccessor(ctx, s.next.Member(), t.ClusterID, false)
	members, err := s.members(ctx, t)
	if errors.Is(err, topology.ErrSameCluster) { // It may be the member itself, rather than have its cluster ID.
		err = cmp.Or(unfit, err)
	}
	if err != nil {
		return nil, err
	}
	s.change.From, s.change.MoveAborted = cmp.Or(s.change.From, t.CoordinatorID), t.State().Stage == format.StageAborting
	c := &freeze.Change{
		Topology:    t,
		Coordinator: s.next.Only(clock.Identity{ClusterID: t.ClusterID, CoordinatorID: s.change.To}).PlainKV(),
		Logger:      s.logger,
	}
	endpoints := map[string][]string{}
	for _, m := range members {
		c.Members, endpoints[m.Name] = append(c.Members, clock.Member{Name: m.Name, KV: m.PlainKV()}), m.Endpoints()
	}
	c.Next = func(_ int64, b format.Boundary) (format.TopologyRecord, error) {
		return t.AfterSuccession(s.change.To, s.next.Endpoints(), endpoints, b), nil
	}
	c.Committed = func(ctx context.Context, next format.TopologyRecord) error {
		_ = freeze.Install(ctx, c.Members, next) // Tell the processes at once. Each rebuild installs it again.
		return nil
	}
	switch {
	case t.CoordinatorID == s.change.To:
		if moved, err := s.confirm(ctx, t); !moved {
			return nil, err
		}
		return c, nil
	case t.CoordinatorID != s.change.From:
		return nil, invalid("", "another call has replaced the coordinator meanwhile, with %q", t.CoordinatorEndpoints())
	case unfit != nil:
		return nil, unfit
	}
	return c, nil
}

// members returns the members of t by name, once all have shown that t is in force.
func (s *succession) members(ctx context.Context, t format.TopologyRecord) ([]*directory.Conn, error) {
	names := t.Layout().Names()
	members := make([]*directory.Conn, len(names))
	err := syncutil.FanOut(ctx, len(names), func(ctx context.Context, i int) (err error) {
		ctx, cancel := context.WithTimeout(ctx, bulk.RequestTimeout)
		defer cancel()
		if members[i], err = s.dir.Find(ctx, t, names[i], bulk.RequestTimeout); err != nil {
			return err
		}
		switch has, err := freeze.ReadState(ctx, names[i], members[i].PlainKV()); {
		case err != nil:
			return err
		case has.Topology != nil && has.Topology.Version() > t.Version():
			return &topology.LaterVersionError{Record: *has.Topology}
		case has.EtcdID == s.change.To:
			return &topology.Error{Kind: topology.ErrSameCluster, Member: names[i], Got: hex(has.EtcdID) + ", as the new coordinator"}
		}
		return nil
	})
	switch {
	case ctx.Err() == nil && (wire.IsTransient(err) || errors.Is(err, topology.ErrLostMember)):
		return nil, cmp.Or(s.dir.Later(ctx, t), fmt.Errorf("%w; %s", err, lostTooHint))
	case errors.Is(err, topology.ErrMissingMember): // It may have left since.
		return nil, cmp.Or(s.dir.Later(ctx, t), err)
	case err != nil:
		return nil, err
	}
	var configured []string
	for _, m := range s.dir.Configured() {
		configured = append(configured, m.Name)
	}
	_, err = topology.CheckConfig(t, configured, topology.Spec{})
	return members, err
}

// commit makes one attempt to commit the next version, and then stops the old
// coordinator's timers.
func (s *succession) commit(ctx context.Context, c freeze.Change) error {
	t, replaces := c.Topology, c.Topology.CoordinatorID != s.change.To
	var old *directory.Conn
	if replaces {
		c.Succession = &freeze.Succession{}
		if old, _ = s.dir.Coordinator(ctx, t); old != nil { // It may be gone, which is why it is replaced.
			c.Succession.Old = old.PlainKV()
		}
	}
	done, err := freeze.Commit(ctx, c)
	if err != nil {
		return err
	}
	s.change.MoveAborted, s.change.NewEndpoints = done.Next.State().Stage == format.StageAborting, !replaces
	if old != nil { // Writes do not wait for this, which takes a request per lease.
		s.change.OldStopped = s.stopTimers(ctx, t, old, t.CoordinatorID) && done.OldEnded
	}
	return nil
}

// confirm handles a new coordinator that has the recorded cluster ID. An earlier call may
// have adopted it, and died before it had stopped the old one's timers. moved reports that
// it has recorded other endpoints.
func (s *succession) confirm(ctx context.Context, t format.TopologyRecord) (moved bool, err error) {
	given, recorded, configured := s.next.Endpoints(), t.CoordinatorEndpoints(), s.dir.ConfiguredCoordinator()
	found, err := clock.Inspect(ctx, s.next.PlainKV(), t.ClusterID)
	if err != nil {
		return false, err
	}
	known := slices.Concat(recorded, configured.Endpoints())
	unknown := found.Cluster == 0 && !slices.ContainsFunc(given, func(url string) bool { return slices.Contains(known, url) })
	moved = recorded != nil && !slices.Equal(recorded, given)
	if unknown || moved && s.isCopy(ctx, t) { // Processes could not tell the two apart, and each might get a clock.
		return false, &topology.Error{Kind: topology.ErrSameCluster, Got: hex(found.EtcdID) + ", as the old coordinator"}
	}
	probing, cancel := context.WithTimeout(ctx, directory.Grace)
	defer cancel()
	old, err := clock.Inspect(probing, configured.PlainKV(), t.ClusterID)
	if err == nil && old.Cluster == t.ClusterID && old.EtcdID != t.CoordinatorID {
		conn := configured.Only(clock.Identity{ClusterID: t.ClusterID, CoordinatorID: old.EtcdID})
		s.change.OldStopped = s.stopTimers(ctx, t, conn, old.EtcdID) && old.Epoch == 0
	}
	return moved, nil
}

// isCopy reports whether t's coordinator responds, and s.next is another etcd with its
// cluster ID. The revisions of one etcd never fall, through whichever address they are read.
func (s *succession) isCopy(ctx context.Context, t format.TopologyRecord) bool {
	current, err := s.dir.Coordinator(ctx, t)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, bulk.RequestTimeout)
	defer cancel()
	var revisions []int64
	for _, conn := range []*directory.Conn{current, s.next, current} {
		if header, err := conn.Probe(ctx); err == nil {
			revisions = append(revisions, header.GetRevision())
		}
	}
	return !slices.IsSorted(revisions)
}

// These limit the concurrent requests of stopTimers, and its duration.
const maxRevokes, stopTimersTimeout = 256, time.Minute

// stopTimers revokes the leases of a coordinator that has been replaced, and
// reports whether all are gone. A process that is cut off from the members would
// otherwise keep acknowledging keep-alives there.
//
// It may have done so since the lease's new timer began, so that one is renewed
// after the old one is gone. If it has not begun yet, it needs no renewal.
func (s *succession) stopTimers(ctx context.Context, t format.TopologyRecord, old *directory.Conn, etcdID uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, stopTimersTimeout)
	defer cancel()
	timers, err := old.Lease().LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if err != nil {
		return false
	}
	// Another call may have adopted the etcd again, and given it these timers.
	home, err := s.dir.Member(ctx, t, t.Home())
	if err == nil {
		t, err = home.Topology(ctx)
	}
	if err != nil || t.CoordinatorID == etcdID {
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
			_, err = s.next.Client.KeepAliveOnce(ctx, clientv3.LeaseID(timer.ID))
			if errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return nil
			}
			return err
		})
	}
	return g.Wait() == nil
}
