package reshard

import (
	"context"
	"maps"
	"slices"

	"github.com/metaetcd/metaetcd/internal/format"
)

// UpdateEndpoints commits a version of the topology that differs only in the
// endpoints of some members. It commits none if they are recorded already, or
// if the topology records no endpoints. The host must reach the members.
//
// It fails during a move, whose records on the members belong to one version.
func (m *Mover) UpdateEndpoints(ctx context.Context, endpoints map[string][]string) error {
	return m.run(ctx, func(ctx context.Context, v *View) (done bool, err error) {
		updated := maps.Clone(v.State().Endpoints)
		for name := range updated {
			if to, ok := endpoints[name]; ok {
				updated[name] = to
			}
		}
		switch {
		case maps.EqualFunc(updated, v.State().Endpoints, slices.Equal):
			return true, nil
		case v.State().Stage != "":
			return false, inProgress(v)
		}
		return false, m.commit(ctx, v, step{next: func(t format.TopologyRecord) format.TopologyRecord {
			next := finished(t)
			next.Resharding.Endpoints = updated
			return next
		}})
	})
}
