package replace

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// The ways in which a replacement ends early. Another is topology.ErrTakenOver.
var (
	// ErrIntact means that a member would lose data that it still has.
	ErrIntact = errors.New("the member is intact")
	// ErrChanged means that a move has changed which keys belong to the targets.
	// Begin again with Prepare.
	ErrChanged = errors.New("metaetcd: the layout has changed during the replacement")
)

// Config describes a replacement. The caller closes all clients.
type Config struct {
	Coordinator *clientv3.Client
	// NewCoordinator makes Coordinator, an empty etcd, replace the recorded one.
	NewCoordinator bool
	// Directory finds the members. It need not know Coordinator.
	Directory *directory.Directory

	// Targets has the etcd that is to become each member, by name. Its client's
	// endpoints are recorded.
	Targets map[string]*clientv3.Client
	// AsIs makes the targets keep the members' data that they have. Otherwise all
	// but those in Keep must be empty.
	AsIs bool
	Keep []string
	// Force lets such a target lose keys that have moved to another target since its
	// snapshot, although it has their only copies, and keys that a repair would restore.
	Force bool
	// Source names what the other targets are loaded from, without any secret. A run
	// resumes only one with the same.
	Source string

	// Timeout limits each of Prepare's two waits for clusters that are unavailable. It does
	// not limit reading their history and keys, which takes longer the more they hold.
	// If it is 0, only the context ends a wait.
	Timeout time.Duration

	Logger *zap.Logger // nil disables logging
}

func (cfg Config) asIs(name string) bool { return cfg.AsIs || slices.Contains(cfg.Keep, name) }

func (cfg Config) limit(ctx context.Context) (context.Context, context.CancelFunc) {
	if cfg.Timeout == 0 {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, cfg.Timeout)
}

// Replacement is one run of a replacement. Only KV, Guard and Renew are safe for
// concurrent use.
type Replacement struct {
	Topology format.TopologyRecord // the version that the cut is to follow
	Ring     *keyspace.Ring        // of its layout
	Names    []string              // sorted, as Ring indexes them
	// Resumed is true if an earlier run has loaded the same targets, and died in its
	// freeze. Nothing is left to claim or to load then, and Commit finishes that run.
	Resumed bool
	// Deletions says, by name, how many keys will be deleted from each target that keeps
	// its existing data: the keys that metaetcd did not write, and the keys that belong
	// on other members.
	Deletions map[string]int

	*surveyor
	members []*etcd // parallel to Names
	claims  map[string]format.ImportRecord
	intent  intent
	report  Report
}

// Prepare checks a replacement, and writes nothing. It returns ErrIntact, or a
// *topology.Error for other bad input.
func Prepare(ctx context.Context, cfg Config) (*Replacement, error) {
	cfg.Logger = cmp.Or(cfg.Logger, zap.NewNop())
	if len(cfg.Targets) == 0 {
		return nil, invalid("", "no member is named")
	}
	r := &Replacement{surveyor: newSurveyor(cfg), claims: map[string]format.ImportRecord{}}
	soon, cancel := cfg.limit(ctx)
	defer cancel()
	held, err := r.connectTargets(soon)
	if err != nil {
		return nil, err
	}
	if err := r.discover(soon, held); err != nil {
		return nil, err
	}
	// A misspelled name must not make the survey wait for the member that is lost.
	if err := r.checkNames(baseFor(r.newest, held)); err != nil {
		return nil, err
	}
	// If no other member responds, the search has used up its time. The survey names them.
	soon, cancel = cfg.limit(ctx)
	defer cancel()
	v, err := r.awaitSurvey(soon)
	if err != nil {
		return nil, err
	}
	r.Topology, r.Names, r.members = v.base, v.base.Layout().Names(), v.members
	if r.Ring, err = topology.RingOf(v.base); err != nil {
		return nil, err
	}
	if r.intent, r.Resumed = r.unfinished(v); r.Resumed {
		return r, nil
	}
	if err := cmp.Or(r.checkDistinct(v), r.checkCompetitors(v)); err != nil {
		return nil, err
	}
	seen, err := r.checkWitnesses(soon)
	if err != nil {
		return nil, err
	}
	err = syncutil.FanOut(ctx, len(r.Names), func(ctx context.Context, i int) error {
		name := r.Names[i]
		if r.targets[name] == nil {
			return nil
		}
		if err := cmp.Or(r.checkLost(ctx, r.members[i], seen), r.checkTarget(name, held[name])); err != nil {
			return err
		}
		return r.checkRepairable(ctx, r.members[i], held[name], seen)
	})
	if err != nil {
		return nil, err
	}
	if err := r.countDeletions(ctx, v); err != nil {
		return nil, err
	}
	run := rand.Text()
	r.intent = intent{Targets: map[string]intendedEtcd{}, Endpoints: map[string][]string{}}
	for _, m := range r.members {
		if r.targets[m.Name] == nil {
			r.intent.Endpoints[m.Name] = wire.Endpoints(m.client)
			continue
		}
		// Each claim has a run of its own, so that it identifies one etcd.
		r.claims[m.Name] = r.newClaim(m.Name, run+"/"+m.Name, held[m.Name])
		r.intent.Targets[m.Name] = intendedEtcd{Run: r.claims[m.Name].Run, Endpoints: wire.Endpoints(m.client)}
	}
	return r, nil
}

// Replaces reports whether the member at an index of Names has a target that the
// caller may load.
func (r *Replacement) Replaces(member int) bool {
	name := r.Names[member]
	return !r.Resumed && r.targets[name] != nil && !r.cfg.asIs(name)
}

// Client returns the client of a survivor or a target.
func (r *Replacement) Client(member int) *clientv3.Client { return r.members[member].client }

// connectTargets sets r.targets, and returns what each holds.
func (r *Replacement) connectTargets(ctx context.Context) (map[string]holding, error) {
	held := map[string]holding{}
	for _, name := range slices.Sorted(maps.Keys(r.cfg.Targets)) {
		conn := r.cfg.Directory.Of(name, r.cfg.Targets[name])
		s, err := newEtcd(conn).peek(ctx)
		if err != nil {
			return nil, err
		}
		conn = conn.Only(topology.EtcdIdentity(s.EtcdID))
		err = bulk.Persist.Do(ctx, func(ctx context.Context) error {
			return topology.CheckSupported(ctx, conn.Member())
		})
		if err != nil {
			return nil, err
		}
		r.targets[name], held[name] = newEtcd(conn), s
	}
	return held, nil
}

// discover finds the meta cluster, and the newest version of its topology that any
// cluster has. Configured members may have left, so it does not wait for all.
func (r *Replacement) discover(ctx context.Context, held map[string]holding) error {
	standing, err := syncutil.Retry(ctx, bulk.Persist, func(ctx context.Context) (clock.CoordinatorState, error) {
		return clock.ReadCoordinatorState(ctx, r.coordinator)
	})
	if err != nil {
		return err
	}
	if err := r.search(ctx, standing, held); err != nil {
		return err
	}
	if r.cfg.NewCoordinator {
		if err := r.adopt(ctx, standing); err != nil {
			return err
		}
	}
	switch t := r.withOwnCoordinator(); {
	case standing.EtcdID != t.CoordinatorID:
		return topology.WrongCoordinator(t, hex(standing.EtcdID))
	case standing.Cluster != 0 && standing.Cluster != t.ClusterID:
		return &topology.Error{Kind: topology.ErrForeignCoordinator, Want: hex(t.ClusterID), Got: hex(standing.Cluster)}
	}
	r.follow(r.newest)
	return nil
}

// search sets r.newest. The coordinator decides between meta clusters, if it can. What
// the targets hold comes last, because they may be wrong.
func (r *Replacement) search(ctx context.Context, standing clock.CoordinatorState, held map[string]holding) (err error) {
	search := directory.Search{Skip: slices.Sorted(maps.Keys(held))}
	known := []*format.TopologyRecord{freeze.Copy(standing)}
	for _, name := range search.Skip {
		known = append(known, held[name].Known())
	}
	served := func(t format.TopologyRecord) bool { return standing.Cluster == 0 || t.ClusterID == standing.Cluster }
	search.Accept = served
	if i := slices.IndexFunc(known, func(t *format.TopologyRecord) bool { return t != nil && served(*t) }); i >= 0 {
		search.Fallback = known[i]
	}
	if r.newest, err = r.cfg.Directory.Newest(ctx, search); errors.Is(err, directory.ErrNoTopology) {
		search.Accept, search.Fallback = nil, cmp.Or(known...) // The checks will blame the coordinator.
		r.newest, err = r.cfg.Directory.Newest(ctx, search)
	}
	if errors.Is(err, directory.ErrNoTopology) {
		return invalid("", "no member has the topology any more: restore a backup with `metaetcd import`")
	}
	for _, t := range known {
		r.learn(t)
	}
	return err
}

// awaitSurvey repeats the survey while a cluster is unavailable.
func (r *Replacement) awaitSurvey(ctx context.Context) (*view, error) {
	v, err := syncutil.Retry(ctx, wire.UnlessRefused.WithAttemptTimeout(bulk.RequestTimeout), r.survey)
	failed, named := errors.AsType[*wire.Error](err)
	if !named || failed.Member == "" || r.targets[failed.Member] != nil || !wire.IsTransient(err) {
		return v, err
	}
	if refused, ok := errors.AsType[*wire.RefusedError](err); ok {
		return nil, &topology.Error{Kind: refused.Cause, Member: failed.Member, Got: refused.Error() + nameItToo}
	}
	return nil, fmt.Errorf("%w%s", err, nameItToo)
}

const nameItToo = "; a replacement needs all other members: " + repairFirst + "name it too"

// repairFirst keeps an operator from giving up keys that a repair would restore.
const repairFirst = "if another client has deleted its records, run `metaetcd repair` first; if it is lost too, "

// unfinished returns the intent of an earlier run that has left the meta cluster
// without a clock, if it has loaded these targets from the same source and can still
// be finished. A target that is taken as it is may have been restored again since, so
// that run never counts.
func (r *Replacement) unfinished(v *view) (in intent, ok bool) {
	if r.cfg.AsIs || len(r.cfg.Keep) > 0 || v.Clock.Version != 0 {
		return in, false
	}
	recorded, _ := parseIntent(v.Clock.Intent)
	in.Targets = map[string]intendedEtcd{}
	for i, m := range v.members {
		if r.targets[m.Name] == nil {
			continue
		}
		claim := v.States[i].Claim
		if claim == nil || claim.Source != r.cfg.source() {
			return in, false
		}
		in.Targets[m.Name] = intendedEtcd{Run: claim.Run}
	}
	if sameTargets(recorded, in) {
		earlier := cutter{surveyor: r.surveyor, intent: recorded}
		return recorded, recorded.committedIn(r.newest) || earlier.check(v) == nil
	}
	// After a commit, the coordinator may have lost the intent.
	return in, in.committedIn(r.newest) &&
		slices.ContainsFunc(v.States, func(s freeze.State) bool { return s.Topology == nil })
}
