package node

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// refusingServer fails each change of the member list.
type refusingServer struct {
	clientv3.Cluster
	refuse func() error
}

func (s refusingServer) MemberAddAsLearner(context.Context, []string) (*clientv3.MemberAddResponse, error) {
	return nil, s.refuse()
}

func (s refusingServer) MemberRemove(context.Context, uint64) (*clientv3.MemberRemoveResponse, error) {
	return nil, s.refuse()
}

// Any other error may mean that the change has been made.
func TestOnlyAnUnhealthyServerIsPassedOver(t *testing.T) {
	voters := raftList{{ID: 1}, {ID: 2}}
	all := answers{
		{address: addressOf("first"), state: running, clusterID: 7, quorum: true, members: voters},
		{address: addressOf("foreign"), state: running, clusterID: 8, quorum: true, members: voters},
		{address: addressOf("split"), state: running, clusterID: 7, quorum: true, members: voters[:1]},
		{address: addressOf("cut-off"), state: running, clusterID: 7, members: voters},
		{address: addressOf("second"), state: running, clusterID: 7, quorum: true, members: voters},
	}
	for refusal, want := range map[error][]string{rpctypes.ErrUnhealthy: {"first", "second"}, rpctypes.ErrTimeout: {"first"}} {
		for _, change := range []action{join, remove} {
			var asked []string
			c := &cluster{name: "ash", servers: []address{addressOf("own")}, clients: map[address]*clientv3.Client{}}
			for _, a := range all {
				c.clients[a.address] = &clientv3.Client{Cluster: refusingServer{refuse: func() error {
					asked = append(asked, a.host)
					return refusal
				}}}
			}
			s := &server{cluster: c, disk: disk{root: t.TempDir(), name: c.name}, etcd: &child{}}
			has := data{dir: t.TempDir()}
			require.Error(t, s.change(t.Context(), decision{action: change, via: all[0]}, situation{servers: all, data: has}))
			require.Equal(t, want, asked, "%s after %v", change, refusal)
		}
	}
}
