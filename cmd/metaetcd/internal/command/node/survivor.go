package node

import (
	"context"
	"fmt"
	"slices"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// position is how far a server has come.
type position struct {
	rules.Answer
	committed       uint64 // a forced server keeps no more; 0 if it is unknown, or the data cannot run
	leader, learner bool
}

// positions returns a position for each of the servers.
func (c *cluster) positions(ctx context.Context, servers rules.Answers) []position {
	all := make([]position, len(servers))
	_ = syncutil.FanOutAll(len(all), func(i int) error {
		a := servers[i]
		m, _ := a.Members.ByID(a.MemberID)
		all[i] = position{Answer: a, committed: a.Index, learner: m.IsLearner}
		if a.State != rules.Running {
			return nil
		}
		status, err := c.askStatus(ctx, a.Address)
		if err == nil {
			all[i].committed = status.RaftIndex
			all[i].leader = a.Quorum && status.Leader == a.MemberID
		}
		return err
	})
	return all
}

// bestSurvivor returns the voter of a cluster that has the highest committed index, and
// among equals the first. It is zero if there is none. An etcd that has had no quorum since
// its start serves no client, so its index is unknown, and it cannot be compared.
func bestSurvivor(all []position, clusterID uint64) (best position, err error) {
	survivors := slices.DeleteFunc(slices.Clone(all), func(p position) bool {
		return p.ClusterID != clusterID || p.learner || p.State != rules.Running && p.committed == 0
	})
	if len(survivors) == 1 {
		return survivors[0], nil
	}
	for _, p := range survivors {
		if p.committed == 0 {
			return position{}, fmt.Errorf("the etcd on %s does not say how far it has come: "+
				"its node has logged that as committed_index when it started etcd", p.Host)
		}
		if p.committed > best.committed {
			best = p
		}
	}
	return best, nil
}
