package metaetcdtest

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Each cluster has one endpoint for its three servers, as a Service gives. The
// servers in use are cut off from their peers, and new connections go to others.
func TestProcessLeavesServersThatAreCutOff(t *testing.T) {
	tier.Set(t, tier.CI)
	c := New(t, 1, WithServers(3), WithCoordinatorServers(3), WithSecurity(), WithUnsafeNoFsync())
	if _, ok := c.Coordinator.servers[0].etcd.(embedded); !ok {
		tier.NotApplicable(t, "only an embedded server can be cut off from its peers")
	}
	var behind atomic.Int32
	byName := func(n *Node) *clientv3.Client {
		cli := n.dial(t, processUser, grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", n.Endpoints()[behind.Load()])
		}))
		cli.SetEndpoints(n.Endpoint())
		return cli
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	meta, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: byName(c.Coordinator),
		Members:     []metaetcd.Member{{Name: "ash", Client: byName(c.Members[0])}},
	})
	require.NoError(t, err)
	defer func() { require.NoError(t, meta.Close()) }()
	events := meta.Watch(ctx, "key", clientv3.WithRev(1))
	_, err = meta.Put(ctx, "other", "")
	require.NoError(t, err)

	for _, n := range c.Nodes() {
		cut := n.servers[0].etcd.(embedded).etcd.Server
		for _, s := range n.servers[1:] {
			peer := s.etcd.(embedded).etcd.Server
			cut.CutPeer(peer.MemberID())
			peer.CutPeer(cut.MemberID())
		}
	}
	behind.Store(1)
	began := time.Now()
	lease, err := meta.Grant(ctx, 60)
	require.NoError(t, err)
	put, err := meta.Put(ctx, "key", "", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	got := <-events
	require.Len(t, got.Events, 1)
	require.Equal(t, put.Header.Revision, got.Events[0].Kv.ModRevision)
	t.Log("served again after", time.Since(began))
}
