package repair

import (
	"context"
	"errors"
	"maps"
	"slices"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// errHarmed means that a foreign write has interrupted a round.
var errHarmed = errors.New("metaetcd: a member has been damaged during the repair")

// cut commits the cut of the damaged ones among all sites, on which undo has returned, and
// creates the next clock.
func (r *run) cut(ctx context.Context, c Clusters, all, damaged []*site) error {
	t, coordinator := c.Topology, topology.CoordinatorOf(c.Topology)
	spec := format.CutSpec{Members: map[string]*format.Replacement{}, Endpoints: map[string][]string{}}
	verified := map[string]int64{}
	cut := freeze.Change{
		Topology:    t,
		Coordinator: coordinatorOf(c),
		Logger:      r.Logger,
		Frozen: func(ctx context.Context, _ int64) error {
			err := each(ctx, damaged, (*site).undo)
			for _, s := range damaged {
				spec.Members[s.Name], verified[s.Name] = nil, s.followed
			}
			return err
		},
		Next: func(_ int64, b format.Boundary) (format.TopologyRecord, error) {
			// The boundary was read later. A foreign write in between must remain above the
			// cut, where processes find it.
			maps.Copy(b.Revisions, verified)
			return t.AfterCut(spec, b)
		},
	}
	for _, s := range all {
		cut.Members = append(cut.Members, clock.Member{Name: s.Name, KV: s.KV})
		spec.Endpoints[s.Name] = wire.Endpoints(c.Members[s.Name])
	}
	// It may have to wait for the freeze of a repair that was interrupted.
	within, cancel := context.WithTimeout(ctx, r.Timeout+2*clock.FreezeTimeout)
	defer cancel()
	again := syncutil.RetryPolicy{Retryable: freeze.Interrupted}
	done, err := syncutil.Retry(within, again, func(ctx context.Context) (freeze.Result, error) { return freeze.Commit(ctx, cut) })
	if err != nil {
		return explain(ctx, all, err)
	}
	if err := freeze.Resume(within, cut, done.Next, wire.LeaseOf(c.Coordinator, coordinator)); err != nil {
		r.Logger.Warn("could not create the clock after the cut; the next process will", zap.Error(err))
	}
	return nil
}

// explain returns errHarmed if a new foreign write may be why a cut has failed.
func explain(ctx context.Context, sites []*site, failure error) error {
	if errors.Is(failure, clock.ErrSuperseded) || errors.Is(failure, ErrStillWritten) || errors.As(failure, new(irreparable)) {
		return failure
	}
	harmed := slices.ContainsFunc(sites, func(s *site) bool {
		before := s.foreign
		return s.follow(ctx) == nil && s.foreign > before
	})
	if harmed {
		return errHarmed
	}
	if d, ok := errors.AsType[*damage.Error](failure); ok { // The log has not explained all that the member lacks.
		return beyondRepair(d)
	}
	return failure
}
