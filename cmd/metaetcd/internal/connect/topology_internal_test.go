package connect

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// Topology waits for members that refuse connections, however soon their client
// gives up, so that a server can start before its members.
func TestTopologyWaitsForMembers(t *testing.T) {
	port, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, port.Close())
	cli, err := clientv3.New(clientv3.Config{Endpoints: []string{"http://" + port.Addr().String()}, MaxUnaryRetries: 1, Logger: zap.NewNop()})
	require.NoError(t, err)
	defer func() { _ = cli.Close() }()
	c := &Clusters{dialed: &configfile.Clusters{Coordinator: cli}, timeout: 500 * time.Millisecond}
	c.list([]metaetcd.Member{{Name: "ash", Client: cli}})
	_, err = c.Topology(t.Context())
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorContains(t, err, "member ash does not respond")
	require.ErrorContains(t, err, "connection refused", "the cause")

	newer := etcdfake.New(1)
	_, err = newer.Client(nil).Put(t.Context(), &pb.PutRequest{Key: []byte(format.KeyTopology), Value: []byte(`{"format":99}`)})
	require.NoError(t, err)
	known, stop, err := newer.Dial(nil)
	require.NoError(t, err)
	defer stop()
	c.list(append(c.listed, metaetcd.Member{Name: "birch", Client: known}))
	c.timeout = time.Minute
	_, err = c.Topology(t.Context())
	require.ErrorIs(t, err, format.ErrTopologyFormat, "one responding member is enough")
}
