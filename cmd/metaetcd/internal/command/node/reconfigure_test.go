package node

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/child"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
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
	voters := rules.RaftList{{ID: 1}, {ID: 2}}
	all := rules.Answers{
		{Address: nodetest.AddressOf("first"), State: rules.Running, ClusterID: 7, Quorum: true, Members: voters},
		{Address: nodetest.AddressOf("foreign"), State: rules.Running, ClusterID: 8, Quorum: true, Members: voters},
		{Address: nodetest.AddressOf("split"), State: rules.Running, ClusterID: 7, Quorum: true, Members: voters[:1]},
		{Address: nodetest.AddressOf("cut-off"), State: rules.Running, ClusterID: 7, Members: voters},
		{Address: nodetest.AddressOf("second"), State: rules.Running, ClusterID: 7, Quorum: true, Members: voters},
	}
	for refusal, want := range map[error][]string{rpctypes.ErrUnhealthy: {"first", "second"}, rpctypes.ErrTimeout: {"first"}} {
		for _, change := range []rules.Action{rules.Join, rules.Remove} {
			var asked []string
			c := &cluster{name: "ash", servers: []rules.Address{nodetest.AddressOf("own")}, clients: map[rules.Address]*clientv3.Client{}}
			for _, a := range all {
				c.clients[a.Address] = &clientv3.Client{Cluster: refusingServer{refuse: func() error {
					asked = append(asked, a.Host)
					return refusal
				}}}
			}
			s := &server{cluster: c, disk: datadir.Disk{Root: t.TempDir(), Name: c.name}, etcd: &child.Program{}}
			has := rules.Data{Dir: t.TempDir()}
			require.Error(t, s.change(t.Context(), rules.Decision{Action: change, Via: all[0]}, rules.Situation{Servers: all, Data: has}))
			require.Equal(t, want, asked, "%s after %v", change, refusal)
		}
	}
}
