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

	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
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

// Commit makes the claimed targets the members. revision is the revision of the
// backup that they were loaded from, or 0. Commit returns once the new version has a
// clock. It waits for unavailable clusters until ctx ends.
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

// attemptTimeout limits one attempt, from the survey to the new clock.
const attemptTimeout = 30 * time.Second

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
	if err := clock.AwaitThaw(ctx, c.coordinator, c.cfg.Logger); err != nil {
		return err
	}
	v, err := c.survey(ctx)
	if err == nil {
		err = c.checkCoordinator(v)
	}
	switch {
	case err != nil:
		return err
	case c.finishing && len(v.Clock.Intent) == 0:
		return nil
	case c.intent.committedIn(c.newest) && v.Clock.Version >= c.newest.Version():
		return nil
	case c.intent.committedIn(c.newest):
		return c.resume(ctx, v, c.newest)
	}
	if err := c.check(v); err != nil {
		return err
	}
	done, err := freeze.Commit(ctx, c.cut(v))
	c.report.Paused += done.Paused
	c.report.DroppedParts += done.Loss.Parts
	c.report.FreedLocks += done.Loss.Locks
	if d, ok := errors.AsType[*damage.Error](err); ok {
		return &topology.Error{Kind: topology.ErrLostMember, Member: d.Member, Got: d.Cause() + nameItToo}
	}
	return err
}

// clusters returns the part of a change that names the clusters of a view.
func (c *cutter) clusters(v *view) freeze.Change {
	all := freeze.Change{Topology: v.base, Coordinator: c.coordinator, Logger: c.cfg.Logger}
	for _, m := range v.members {
		all.Members = append(all.Members, clock.Member{Name: m.Name, KV: m.KV})
	}
	return all
}

// cut returns the change that makes the targets members. The freeze surveys the clusters
// itself, so it brings v up to date.
func (c *cutter) cut(v *view) freeze.Change {
	cut := c.clusters(v)
	cut.Lost = c.intent.names()
	if c.adopting() {
		cut.Succession = &freeze.Succession{}
	}
	cut.Check = func(now freeze.Survey) ([]byte, error) {
		v.Survey = now
		c.intent.Floor = max(c.intent.Floor, v.highest())
		return c.intent.encode(), c.check(v)
	}
	cut.Records = func(ctx context.Context) ([]*pb.RequestOp, error) { return c.nextUsers(ctx, v) }
	cut.Next = func(epoch int64, b format.Boundary) (format.TopologyRecord, error) {
		next, err := v.base.AfterCut(c.spec(v, epoch, c.nextHome(v)), b)
		if err == nil && c.adopting() {
			next = next.WithCoordinator(c.adoption.to, wire.Endpoints(c.cfg.Coordinator))
		}
		return next, err
	}
	cut.Committed = func(ctx context.Context, next format.TopologyRecord) error {
		c.learn(&next)
		return c.resume(ctx, v, next)
	}
	return cut
}

// resume creates the clock of t. Any process could, but perhaps none of them can reach the
// targets. They would all wait then, instead of serving the survivors' keys.
func (c *cutter) resume(ctx context.Context, v *view, t format.TopologyRecord) error {
	return freeze.Resume(ctx, c.clusters(v), t, wire.LeaseOf(c.cfg.Coordinator, topology.CoordinatorOf(t)))
}

// highest returns the highest revision that any cluster knows of.
func (v *view) highest() int64 { return v.Highest(v.base) }

func (c *cutter) survives(v *view, member int) bool { return c.targets[v.members[member].Name] == nil }

// check fails if the intent no longer fits the clusters.
func (c *cutter) check(v *view) error {
	for i, m := range v.members {
		s, current := v.States[i], c.newest.State().Cuts[m.Name].Run
		switch {
		case c.survives(v, i):
		case s.Run() != c.intent.Targets[m.Name].Run, s.TopologyRev != 0,
			current != "" && !slices.Contains(s.Claim.Replaces.Runs, current):
			return topology.ErrTakenOver
		}
	}
	if c.placementIn(v) != c.intent.Placement {
		return ErrChanged
	}
	if recorded, _ := parseIntent(v.Clock.Intent); c.finishing && !sameTargets(recorded, c.intent) {
		return clock.ErrOvertaken
	}
	return cmp.Or(c.checkSurvivors(v), c.checkCompetitors(v))
}

// nextUsers returns operations that store the newest users and roles, two generations
// later: a server may remember a generation that only a lost home member had. The
// users and roles on the targets count only if no member survives, because another
// client may have written them.
func (c *cutter) nextUsers(ctx context.Context, v *view) ([]*pb.RequestOp, error) {
	all, blind := make([]format.Auth, len(v.members)+1), len(c.targets) == len(v.members)
	err := syncutil.FanOut(ctx, len(all), func(ctx context.Context, i int) (err error) {
		if i == len(v.members) {
			all[i], err = authstore.ReadCopy(ctx, c.coordinator, v.base.ClusterID)
			return err
		}
		if !blind && !c.survives(v, i) {
			return nil
		}
		resp, err := v.members[i].Txn(ctx, &pb.TxnRequest{Success: request.ReadAuth(true)})
		if err == nil {
			all[i], err = request.ParseAuth(resp.Responses)
		}
		return wire.WithMember(v.members[i].Name, err)
	})
	users := slices.MaxFunc(all, func(a, b format.Auth) int { return cmp.Compare(a.Generation, b.Generation) })
	if users.Generation == 0 {
		return []*pb.RequestOp{remove([]byte(format.KeyAuth), nil), remove([]byte(format.KeyAuthState), nil)}, err
	}
	users.AuthVersion = format.AuthVersion{Generation: users.Generation + 2, Nonce: rand.Text()}
	return request.PutAuth(users), err
}

// nextHome returns the member on which the cut commits. It prefers:
//
//  1. the home, if it survives;
//  2. a survivor that is in both layouts, because a lost home may have committed a switch,
//     and the rebuild of either layout then ends the freeze there;
//  3. any survivor;
//  4. the home's target.
func (c *cutter) nextHome(v *view) string {
	home, other := v.base.Home(), v.base.State().Other
	survivors := slices.DeleteFunc(v.base.Layout().Names(), func(name string) bool { return c.targets[name] != nil })
	if len(survivors) == 0 || slices.Contains(survivors, home) {
		return home
	}
	inBoth := slices.IndexFunc(survivors, func(name string) bool { return other != nil && other.Number(name) != 0 })
	return survivors[max(inBoth, 0)]
}

// spec describes the cut.
//
// Each freeze has one freezer, which commits at most one version. So a version that
// is derived from the epoch is above any version that only a lost member has, and
// differs from the version of any other replacement.
func (c *cutter) spec(v *view, epoch int64, home string) format.CutSpec {
	spec := format.CutSpec{
		Members:   map[string]*format.Replacement{},
		Home:      home,
		Floor:     c.intent.Floor,
		Version:   max(epoch-format.ReshardedEpochs, v.base.Version()+2),
		Endpoints: c.intent.Endpoints,
	}
	for i, m := range v.members {
		if target, ok := c.intent.Targets[m.Name]; ok {
			spec.Members[m.Name] = &format.Replacement{
				Number:    max(v.base.State().LastNumber, v.Witnesses.LastNumber()) + len(spec.Members) + 1,
				EtcdID:    hex(v.States[i].EtcdID),
				Run:       target.Run,
				Endpoints: target.Endpoints,
			}
		}
	}
	return spec
}
