package reshard

import (
	"context"
	"maps"
	"slices"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Succession is the replacement of a coordinator.
type Succession struct {
	*clock.Handover
	Members   []clock.Member // of the current layout
	EtcdID    uint64         // of the new coordinator
	Endpoints []string
}

// ReplaceCoordinator makes one attempt to commit the version after v with another
// coordinator, and returns that version. v needs only its record and Drain. The
// caller must call s.Thaw afterwards.
//
// It fails with a *topology.LaterVersionError if v is not in force, and with
// clock.ErrOvertaken if another process ends the freeze. A move that is copying
// becomes aborting, because its records on the members belong to one version.
func (m *Mover) ReplaceCoordinator(ctx context.Context, v *View, s Succession) (format.TopologyRecord, error) {
	next := staged(v.TopologyRecord, v.State().Stage, v.State().Other)
	if v.State().Stage == format.StageCopying {
		next = aborting(v.TopologyRecord)
	}
	next = next.WithCoordinator(s.EtcdID, s.Endpoints)
	members, err := m.connect(ctx, v, v.Layout().Names())
	if err != nil {
		return next, err
	}
	var all []topology.Member
	for _, name := range slices.Sorted(maps.Keys(members)) {
		all = append(all, members[name].Member)
		if next.Resharding.Endpoints[name] == nil {
			next.Resharding.Endpoints[name] = members[name].Endpoints
		}
	}
	freeze, err := clock.Seize(ctx, s.Members, func(ctx context.Context) error {
		if err := topology.Install(ctx, all, v.TopologyRecord); err != nil {
			return err
		}
		return s.Begin(ctx)
	})
	if err != nil {
		return next, err
	}
	// An earlier freezer may have committed meanwhile. From here on it cannot.
	if err := topology.Install(ctx, all, v.TopologyRecord); err != nil {
		return next, err
	}
	if err := s.AwaitDistrust(ctx); err != nil {
		return next, err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	b, err := finishPeriod(ctx, v, freeze, step{}, members)
	if err != nil {
		return next, err
	}
	next = v.Advance(next, b)
	if err := putTopology(ctx, members[v.Home()], freeze.Epoch, next); err != nil {
		return next, err
	}
	m.Logger.Info("replaced the coordinator",
		zap.Int64("version", next.Version()), zap.Strings("endpoints", s.Endpoints))
	_ = topology.Install(ctx, all, next) // Each process's rebuild repeats it.
	return next, nil
}
