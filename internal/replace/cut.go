package replace

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/crosstxn"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Report is the result of a replacement. Its counts omit what other processes have
// done of it.
type Report struct {
	Topology format.TopologyRecord // the one in force
	Since    int64                 // the first revision at which the members' keys can be read

	DroppedParts int // of decided transactions, for members whose data is lost
	FreedLocks   int // transactions whose decision may be lost, and with it their other parts
	EndedLeases  int // leases that are known to have ended, and whose restored keys will be deleted
	DeletedKeys  int // keys of a target that metaetcd did not write, or that it does not own

	Paused time.Duration // how long this run has kept the meta cluster without a clock
}

// Commit makes the claimed targets the members. revision is that of the backup
// which they were loaded from, or 0. Commit returns once the new version has a clock.
// It waits for unavailable clusters until ctx ends.
func (r *Replacement) Commit(ctx context.Context, revision int64) (Report, error) {
	if !r.Resumed {
		r.intent.Floor = max(r.intent.Floor, revision)
		if err := r.furnish(ctx); err != nil {
			return r.report, err
		}
	}
	c := &cutter{surveyor: r.surveyor, intent: r.intent, report: r.report}
	again := syncutil.RetryPolicy{Retryable: func(err error) bool {
		if wire.IsTransient(err) {
			r.cfg.Logger.Warn("failed to replace the members; trying again", zap.Error(err))
			return true
		}
		return overtaken(err)
	}}
	if err := again.Do(ctx, c.attempt); err != nil {
		return c.report, err
	}
	c.report.Topology, c.report.Since = r.newest, r.newest.Since(c.intent.names()[0])
	return c.report, nil
}

// overtaken reports whether an attempt has failed because of another process.
func overtaken(err error) bool {
	return errors.Is(err, clock.ErrOvertaken) || errors.Is(err, clock.ErrSuperseded)
}

const (
	// attemptTimeout limits one attempt, from the survey to the new clock.
	attemptTimeout = 30 * time.Second
	// blindMargin is how many freezes are skipped if no member survives. Nothing then
	// shows which epochs and versions the processes may have seen.
	blindMargin = 1000
)

// cutter carries out an intent.
type cutter struct {
	*surveyor
	intent    intent
	finishing bool // the intent is another run's, and counts only while the coordinator has it
	report    Report
}

// attempt commits the cut unless another process has, and creates the clock.
func (c *cutter) attempt(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	stopper := syncutil.NewStopper(ctx)
	defer stopper.Stop(nil)
	coordinator := clock.New(c.clockConfig()) //nolint:contextcheck // it is closed below
	defer coordinator.Close()
	if err := coordinator.AwaitThaw(ctx); err != nil {
		return err
	}
	v, err := c.survey(ctx)
	if err == nil {
		err = c.checkCoordinator(v)
	}
	switch {
	case err != nil:
		return err
	case c.finishing && len(v.standing.Intent) == 0:
		return nil
	case c.intent.committedIn(c.newest):
		return c.resume(ctx, stopper, v)
	}
	if err := c.check(v); err != nil {
		return err
	}
	var margin int64
	if len(c.targets) == len(v.members) {
		margin = blindMargin
	}
	c.intent.Floor = max(c.intent.Floor, v.highest())
	began := time.Now()
	freeze, err := coordinator.Suspend(ctx, v.standing, v.shown(), margin, c.intent.encode())
	if err != nil {
		return err
	}
	defer func() {
		freeze.Thaw(ctx)
		c.report.Paused += time.Since(began)
	}()
	if err := c.cut(ctx, stopper, v, freeze.Epoch); err != nil {
		return err
	}
	c.cfg.Logger.Info("replaced members",
		zap.Strings("members", c.intent.names()), zap.Int64("version", c.newest.Version()))
	return c.resume(ctx, stopper, v)
}

// shown returns what the members show, or have shown to their witnesses.
func (v *view) shown() (all clock.Shown) {
	for _, s := range v.states {
		all.Epoch, all.Stamp = max(all.Epoch, s.epoch), max(all.Stamp, s.highest)
	}
	for _, w := range v.witnesses {
		all.Epoch, all.Stamp = max(all.Epoch, w.Epoch), max(all.Stamp, w.Highest)
	}
	return all
}

// highest returns the highest revision that any cluster knows of.
func (v *view) highest() int64 { return max(v.standing.Now, v.base.State().First, v.shown().Stamp) }

func (c *cutter) survives(v *view, member int) bool { return c.targets[v.members[member].name] == nil }

// check fails if the intent no longer fits the clusters.
func (c *cutter) check(v *view) error {
	for i, m := range v.members {
		s, current := v.states[i], c.newest.State().Cuts[m.name].Run
		switch {
		case c.survives(v, i):
		case s.run() != c.intent.Targets[m.name].Run, s.topologyRev != 0,
			current != "" && !slices.Contains(s.claim.Replaces.Runs, current):
			return topology.ErrTakenOver
		}
	}
	if c.placementIn(v) != c.intent.Placement {
		return ErrChanged
	}
	if recorded, _ := parseIntent(v.standing.Intent); c.finishing && !sameTargets(recorded, c.intent) {
		return clock.ErrOvertaken
	}
	return cmp.Or(c.checkSurvivors(v), c.checkCompetitors(v))
}

// cut freezes the members and commits the next version. Each step needs the earlier
// ones to be complete on all members.
func (c *cutter) cut(ctx context.Context, stopper *syncutil.Stopper, v *view, epoch int64) error {
	err := syncutil.FanOut(ctx, len(v.members), func(ctx context.Context, i int) error {
		return c.freeze(ctx, v, i, epoch)
	})
	if err != nil {
		return err
	}
	if c.adopting() { // The old coordinator may still have a clock.
		if err := syncutil.Pause(ctx, clock.DistrustWait); err != nil {
			return err
		}
	}
	var users format.Auth
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return c.drain(gctx, stopper, v, epoch) })
	g.Go(func() (err error) {
		users, err = c.nextUsers(gctx, v)
		return err
	})
	if err := g.Wait(); err != nil {
		return err
	}
	b, err := c.seal(ctx, v, epoch, users)
	if err != nil {
		return err
	}
	home := c.nextHome(v)
	next, err := v.base.AfterCut(c.spec(v, epoch, v.members[home].name), b)
	if err != nil {
		return err
	}
	if c.adopting() {
		next = next.WithCoordinator(c.adoption.to, wire.Endpoints(c.cfg.Coordinator))
	}
	next.Member, next.Replacing = v.members[home].name, nil
	resp, err := v.members[home].txn(ctx, &pb.TxnRequest{
		Compare: c.inFreeze(v, home, epoch),
		Success: []*pb.RequestOp{put(format.KeyTopology, next.Encode())},
	})
	if err == nil && !resp.Succeeded {
		err = clock.ErrOvertaken
	}
	if err == nil {
		c.learn(&next)
	}
	return err
}

// freeze raises a member to the epoch of the freeze, if it still has the epoch and
// the topology that the survey has read. That excludes any other freezer, and any
// clock. A survivor also records that the targets' members are given up.
func (c *cutter) freeze(ctx context.Context, v *view, member int, epoch int64) error {
	e, read := v.members[member], v.states[member]
	for s := read; s.epoch == read.epoch && s.topologyRev == read.topologyRev && s.claimRev == read.claimRev; {
		req := &pb.TxnRequest{
			Compare: append(s.unchanged(), request.ValueIs([]byte(format.KeyFence), s.fenceRaw)),
			Success: append(readState(), put(format.KeyFence, format.Pair(epoch, s.fence))),
			Failure: readState(),
		}
		if c.survives(v, member) {
			barred := v.base
			barred.Member, barred.Replacing = e.name, c.intent.names()
			req.Success = append(req.Success, put(format.KeyTopology, barred.Encode()))
		}
		resp, err := e.txn(ctx, req)
		if err != nil {
			return err
		}
		if s = parseState(resp); resp.Succeeded {
			v.states[member] = s
			return nil
		}
		if s.fenceRaw == nil {
			break
		}
	}
	return clock.ErrOvertaken
}

// inFreeze holds on a member until the freeze ends, or another run claims it.
func (c *cutter) inFreeze(v *view, member int, epoch int64) []*pb.Compare {
	return append(request.InEpoch(epoch), request.ModIs([]byte(format.KeyImport), v.states[member].claimRev))
}

// drain finishes the transactions, as far as their members have survived.
func (c *cutter) drain(ctx context.Context, stopper *syncutil.Stopper, v *view, epoch int64) error {
	ring, err := topology.RingOf(v.base)
	if err != nil {
		return err
	}
	replaced := func(number int) bool {
		i, err := ring.Member(number)
		return err != nil || !c.survives(v, i)
	}
	kept := func(number int) bool {
		i, err := ring.Member(number)
		return err == nil && (c.survives(v, i) || v.states[i].claim.Replaces.AsIs)
	}
	loss, drained, err := crosstxn.DrainSurvivors(ctx, crosstxn.Config{
		Stopper:   stopper,
		Members:   c.handles(stopper, v),
		Ring:      ring,
		MaxTxnOps: topology.MinTxnOps,
		Timeout:   requestTimeout,
		Logger:    c.cfg.Logger,
	}, epoch, v.highest(), kept, replaced)
	c.report.DroppedParts += loss.Parts
	c.report.FreedLocks += loss.Locks
	if err == nil && !drained {
		return clock.ErrOvertaken
	}
	return err
}

// nextUsers returns the newest users and roles, two generations later: a server may
// remember one that only a lost home has had. The targets' count only if no member
// survives, because another client may have written them.
func (c *cutter) nextUsers(ctx context.Context, v *view) (format.Auth, error) {
	all, blind := make([]format.Auth, len(v.members)+1), len(c.targets) == len(v.members)
	err := syncutil.FanOut(ctx, len(all), func(ctx context.Context, i int) (err error) {
		if i == len(v.members) {
			all[i], err = authstore.ReadCopy(ctx, c.coordinator, v.base.ClusterID)
			return err
		}
		if !blind && !c.survives(v, i) {
			return nil
		}
		resp, err := v.members[i].txn(ctx, &pb.TxnRequest{Success: request.ReadAuth(true)})
		if err == nil {
			all[i], err = request.ParseAuth(resp.Responses)
		}
		return wire.WithMember(v.members[i].name, err)
	})
	users := slices.MaxFunc(all, func(a, b format.Auth) int { return cmp.Compare(a.Generation, b.Generation) })
	if users.Generation > 0 {
		users.AuthVersion = format.AuthVersion{Generation: users.Generation + 2, Nonce: rand.Text()}
	}
	return users, err
}

// seal gives the members the users, and returns the state in which the period ends.
func (c *cutter) seal(ctx context.Context, v *view, epoch int64, users format.Auth) (format.Boundary, error) {
	ops := append([]*pb.RequestOp{get(format.KeyCompacted)}, request.PutAuth(users)...)
	if users.Generation == 0 {
		ops = append(ops[:1], remove([]byte(format.KeyAuth), nil), remove([]byte(format.KeyAuthState), nil))
	}
	responses := make([]*pb.TxnResponse, len(v.members))
	err := syncutil.FanOut(ctx, len(v.members), func(ctx context.Context, i int) (err error) {
		responses[i], err = v.members[i].txn(ctx, &pb.TxnRequest{Compare: c.inFreeze(v, i, epoch), Success: ops})
		if err == nil && !responses[i].Succeeded {
			return clock.ErrOvertaken
		}
		return err
	})
	if err != nil {
		return format.Boundary{}, err
	}
	b := format.Boundary{Last: v.highest(), Compacted: v.base.State().CompactedRevision, Revisions: map[string]int64{}}
	for i, resp := range responses {
		compacted, err := format.ParseNumber(found(resp.Responses[0]).GetValue())
		if err != nil {
			return b, wire.WithMember(v.members[i].name, err)
		}
		b.Compacted, b.Revisions[v.members[i].name] = max(b.Compacted, compacted), resp.Header.GetRevision()
	}
	return b, nil
}

// nextHome returns the member on which the cut commits: the home, or else a survivor.
// A lost home may have committed a switch, so one that is in both layouts comes
// first. The rebuild of either then ends the freeze there.
func (c *cutter) nextHome(v *view) int {
	rank := func(i int) int {
		name, other := v.members[i].name, v.base.State().Other
		switch {
		case !c.survives(v, i) && name != v.base.Home():
			return 0
		case !c.survives(v, i):
			return 1
		case name == v.base.Home():
			return 4
		case other != nil && other.Number(name) != 0:
			return 3
		}
		return 2
	}
	best := 0
	for i := range v.members {
		if rank(i) > rank(best) {
			best = i
		}
	}
	return best
}

// spec describes the cut.
//
// Each freeze has one freezer, which commits at most one version. So a version that
// is derived from the epoch is above any that only a lost member has, and differs
// from that of any other replacement.
func (c *cutter) spec(v *view, epoch int64, home string) format.CutSpec {
	spec := format.CutSpec{
		Members:   map[string]*format.Replacement{},
		Home:      home,
		Floor:     c.intent.Floor,
		Version:   max(epoch-format.ReshardedEpochs, v.base.Version()+2),
		Endpoints: c.intent.Endpoints,
	}
	for i, m := range v.members {
		if target, ok := c.intent.Targets[m.name]; ok {
			spec.Members[m.name] = &format.Replacement{
				Number:    v.base.State().LastNumber + len(spec.Members) + 1,
				EtcdID:    hex(v.states[i].etcdID),
				Run:       target.Run,
				Endpoints: target.Endpoints,
			}
		}
	}
	return spec
}
