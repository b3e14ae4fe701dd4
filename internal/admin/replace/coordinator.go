package replace

import (
	"context"
	"fmt"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Replacing a member needs a coordinator, and replacing the coordinator needs all
// members. If both are lost, one cut therefore replaces both. Until it commits, the
// new coordinator is treated like a coordinator that has lost its data, and no
// process knows of it.

// adoption is the replacement of the coordinator by Config.Coordinator. The zero
// value means that there is none.
type adoption struct{ from, to uint64 } // etcd cluster IDs

// adopt checks a coordinator that r.newest does not name, and sets r.adoption.
func (r *Replacement) adopt(ctx context.Context, standing clock.CoordinatorState) error {
	t := r.newest
	if standing.EtcdID == t.CoordinatorID {
		if standing.Cluster == 0 { // Otherwise an earlier run has adopted it.
			return &topology.Error{
				Kind: topology.ErrSameCluster,
				Got:  fmt.Sprintf("%x, as the old coordinator", t.CoordinatorID),
			}
		}
		return nil
	}
	r.adoption = adoption{t.CoordinatorID, standing.EtcdID}
	return topology.CheckSuccessor(ctx, r.cfg.Directory.Of("", r.cfg.Coordinator).Member(), t.ClusterID, len(standing.Intent) > 0)
}

// adopting reports whether the next cut changes the coordinator.
func (s *surveyor) adopting() bool { return s.adoption.from == s.newest.CoordinatorID }

// withOwnCoordinator returns s.newest, but with the cluster ID of the coordinator
// that this run uses.
func (s *surveyor) withOwnCoordinator() format.TopologyRecord {
	t := s.newest
	if s.adopting() {
		t.CoordinatorID = s.adoption.to
	}
	return t
}

// checkCoordinator fails if the coordinator has been replaced by another than this
// run's. A run must neither commit while that one has a clock, nor create a second.
func (c *cutter) checkCoordinator(v *view) error {
	t := c.withOwnCoordinator()
	if c.intent.committedIn(c.newest) {
		t = c.newest
	}
	if v.Clock.EtcdID != t.CoordinatorID {
		return topology.WrongCoordinator(t, hex(v.Clock.EtcdID))
	}
	return nil
}
