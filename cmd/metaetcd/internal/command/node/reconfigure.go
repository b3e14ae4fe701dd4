package node

import (
	"context"
	"errors"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// reconfigure asks q for a change of the member list. If q finds the cluster unhealthy, it
// asks the other servers of the same quorum. A message that fails just after a reconnection
// can make one server take a peer for inactive until they reconnect again (etcd-io/etcd#14523).
func (c *cluster) reconfigure(q rules.Answer, all rules.Answers, change func(via clientv3.Cluster) error) (err error) {
	peers := all.Of(q.ClusterID).Quorums().Where(func(a rules.Answer) bool {
		return a.Address != q.Address && slices.Equal(a.Members.IDs(), q.Members.IDs())
	})
	for _, a := range append(rules.Answers{q}, peers...) {
		if err = change(c.clients[a.Address]); !errors.Is(err, rpctypes.ErrUnhealthy) {
			break
		}
	}
	return err
}

func (c *cluster) requestRemoval(ctx context.Context, q rules.Answer, all rules.Answers, id uint64) error {
	return c.reconfigure(q, all, func(via clientv3.Cluster) error {
		_, err := via.MemberRemove(ctx, id)
		return err
	})
}
