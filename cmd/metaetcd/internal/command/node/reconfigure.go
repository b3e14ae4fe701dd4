package node

import (
	"context"
	"errors"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// reconfigure asks q for a change of the member list. If q finds the cluster unhealthy, it
// asks the other servers of the same quorum. A message that fails just after a reconnection
// can make one server take a peer for inactive until they reconnect again (etcd-io/etcd#14523).
func (c *cluster) reconfigure(q answer, all answers, change func(via clientv3.Cluster) error) (err error) {
	peers := all.of(q.clusterID).quorums().where(func(a answer) bool {
		return a.address != q.address && slices.Equal(a.members.ids(), q.members.ids())
	})
	for _, a := range append(answers{q}, peers...) {
		if err = change(c.clients[a.address]); !errors.Is(err, rpctypes.ErrUnhealthy) {
			break
		}
	}
	return err
}

func (c *cluster) requestRemoval(ctx context.Context, q answer, all answers, id uint64) error {
	return c.reconfigure(q, all, func(via clientv3.Cluster) error {
		_, err := via.MemberRemove(ctx, id)
		return err
	})
}
