package node

import (
	"context"
	"fmt"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// position is how far a server has come.
type position struct {
	answer
	committed       uint64 // a forced server keeps no more; 0 if it is unknown, or the data cannot run
	leader, learner bool
}

// positions returns a position for each of the servers.
func (c *cluster) positions(ctx context.Context, servers answers) []position {
	all := make([]position, len(servers))
	_ = syncutil.FanOutAll(len(all), func(i int) error {
		a := servers[i]
		m, _ := a.members.byID(a.memberID)
		all[i] = position{answer: a, committed: a.index, learner: m.IsLearner}
		if a.state != running {
			return nil
		}
		status, err := c.askStatus(ctx, a.address)
		if err == nil {
			all[i].committed = status.RaftIndex
			all[i].leader = a.quorum && status.Leader == a.memberID
		}
		return err
	})
	return all
}

// bestSurvivor returns the voter of a cluster that has the highest committed index, and
// among equals the first. It is zero if there is none, or if one cannot be compared.
func bestSurvivor(all []position, clusterID uint64) (best position, err error) {
	for _, p := range all {
		switch {
		case p.clusterID != clusterID || p.learner:
		case p.state == running && p.committed == 0:
			return position{}, fmt.Errorf("the etcd on %s does not say how far it has come", p.host)
		case p.committed > best.committed:
			best = p
		}
	}
	return best, nil
}
