package node

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// entryCounter counts the Raft entries that listing the alarms would append.
type entryCounter struct {
	clientv3.Maintenance
	entries int
}

func (c *entryCounter) AlarmList(context.Context) (*clientv3.AlarmResponse, error) {
	c.entries++
	return &clientv3.AlarmResponse{}, nil
}

func TestOnlyAServerThatDoesNotServeGetsAnEntry(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(*rules.Situation)
		entries int
	}{
		"it runs beside a quorum":       {func(*rules.Situation) {}, 1},
		"it serves":                     {func(s *rules.Situation) { s.Servers[0].Quorum, s.Unready = true, 0 }, 0},
		"it has just started":           {func(s *rules.Situation) { s.Unready = rules.ElectionTime / 2 }, 0},
		"it is silent":                  {func(s *rules.Situation) { s.Servers[0].State = rules.Silent }, 0},
		"there is no quorum":            {func(s *rules.Situation) { s.Servers[1].Quorum = false }, 0},
		"the quorum is another cluster": {func(s *rules.Situation) { s.Servers[1].ClusterID++ }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			own, peer := nodetest.AddressOf("own"), nodetest.AddressOf("peer")
			now := rules.Situation{
				Data: rules.Data{Kind: rules.HasLog, ClusterID: 7}, Unready: rules.ElectionTime,
				Servers: rules.Answers{
					{Address: own, State: rules.Running, ClusterID: 7},
					{Address: peer, State: rules.Running, ClusterID: 7, Quorum: true},
				},
			}
			now.Etcd.Started = true
			c.change(&now)
			counter := &entryCounter{}
			s := &server{cluster: &cluster{probeTimeout: probeTimeout, clients: map[rules.Address]*clientv3.Client{peer: {Maintenance: counter}}}}
			require.NoError(t, s.act(t.Context(), rules.Decision{Action: rules.Run}, now))
			require.Equal(t, c.entries, counter.entries)
		})
	}
}
