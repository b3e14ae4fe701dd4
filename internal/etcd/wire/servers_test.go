package wire_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// serversOf returns a wire.Servers for the given servers, which is closed when
// the test ends.
func serversOf(t *testing.T, servers ...*server) *wire.Servers {
	t.Helper()
	var eps []string
	for _, s := range servers {
		eps = append(eps, s.addr)
	}
	cli, err := clientv3.New(clientv3.Config{
		Endpoints: eps, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())},
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, cli.Close()) })
	return serversOfClient(t, cli)
}

func serversOfClient(t *testing.T, cli *clientv3.Client) *wire.Servers {
	stopper := syncutil.NewStopper(context.Background())
	all := wire.NewServers(stopper, cli, func(*wire.RefusedError) {})
	t.Cleanup(func() {
		stopper.Stop(syncutil.ErrClosed)
		stopper.Wait()
		all.Close()
	})
	return all
}

func watchesOf(t *testing.T, cli *clientv3.Client) pb.WatchClient {
	return serversOfClient(t, cli).Watches()
}

// blockUntilDone never responds.
func blockUntilDone(ctx context.Context, _ int32) error {
	<-ctx.Done()
	return ctx.Err()
}

// One of two servers hangs. A write to it is abandoned before its deadline: it
// is not resent, and its outcome is unknown. Later writes go to the healthy
// server.
func TestWritesToHungServerAreAbandoned(t *testing.T) {
	hung, healthy := startServer(t), startServer(t)
	hung.respond = blockUntilDone
	kv := serversOf(t, hung, healthy).KV()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	lost := 0
	for n := int32(1); n < 100; n++ {
		_, err := kv.Txn(ctx, put)
		if err != nil {
			require.Equal(t, codes.Unavailable, status.Code(err))
			require.NoError(t, ctx.Err())
			lost++
		}
		require.Equal(t, n, hung.arrived.Load()+healthy.arrived.Load(), "each is sent once")
	}
	require.EqualValues(t, lost, hung.arrived.Load())
	require.NotZero(t, lost)
	require.Less(t, lost, 5, "only the first few writes may go to the hung server")
}

// If no server responds, either the cluster is unavailable or this process is
// slow. The write then waits until its deadline.
func TestWritesWaitForUnavailableCluster(t *testing.T) {
	one, other := startServer(t), startServer(t)
	one.respond, other.respond = blockUntilDone, blockUntilDone
	kv := serversOf(t, one, other).KV()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	_, err := kv.Txn(ctx, put)
	require.Equal(t, codes.DeadlineExceeded, status.Code(err))
	end, _ := ctx.Deadline()
	require.Less(t, time.Until(end), 100*time.Millisecond, "the server may see the deadline slightly earlier")
}

// A slow server does not count as hung, because the timeout grows with its
// latency.
func TestSlowServersDoNotCountAsHung(t *testing.T) {
	one, other := startServer(t), startServer(t)
	var slow atomic.Int64
	reply := func(context.Context, int32) error {
		time.Sleep(time.Duration(slow.Load()))
		return nil
	}
	one.respond, other.respond = reply, reply
	kv := serversOf(t, one, other).KV()
	for took := time.Millisecond; took < 1500*time.Millisecond; took *= 2 {
		slow.Store(int64(took))
		for range 4 {
			_, err := kv.Txn(t.Context(), put)
			require.NoError(t, err)
		}
	}
}
