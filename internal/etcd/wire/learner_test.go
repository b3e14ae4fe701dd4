package wire_test

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// rejecting rejects its first streams as a learner does.
type rejecting struct {
	pb.UnimplementedLeaseServer
	watchServer
	left atomic.Int32
}

func (s *rejecting) Watch(stream pb.Watch_WatchServer) error {
	if s.left.Add(-1) >= 0 {
		return rpctypes.ErrGRPCNotSupportedForLearner
	}
	return s.watchServer.Watch(stream)
}

func (s *rejecting) LeaseKeepAlive(pb.Lease_LeaseKeepAliveServer) error {
	return rpctypes.ErrGRPCNotSupportedForLearner
}

func TestStreamsMoveOnFromALearner(t *testing.T) {
	s := &rejecting{responses: []*pb.WatchResponse{response(false, 1, 5)}}
	cli := (&server{addr: serve(t, func(g *grpc.Server) {
		pb.RegisterWatchServer(g, s)
		pb.RegisterLeaseServer(g, s)
	})}).dial(t, clientv3.Config{})
	servers := serversOfClient(t, cli)

	s.left.Store(1000)
	require.True(t, wire.IsStreamBroken(wire.Watch(t.Context(), servers.Watches(), 5, false, untilAnEvent)), "only the learner is reachable")

	s.left.Store(3)
	require.Equal(t, errEnough, wire.Watch(t.Context(), servers.Watches(), 5, false, untilAnEvent))

	stream, err := servers.Lease().LeaseKeepAlive(t.Context())
	require.NoError(t, err)
	_, err = stream.Recv()
	require.True(t, wire.IsTransient(err), "%v", err)
}

func TestUnaryCallsMoveOnFromARejectingServer(t *testing.T) {
	for _, rejection := range []error{rpctypes.ErrGRPCNotSupportedForLearner, rpctypes.ErrGRPCNotCapable} {
		var left atomic.Int32
		s := startServer(t)
		s.respond = func(context.Context, int32) error {
			if left.Add(-1) >= 0 {
				return rejection
			}
			return nil
		}
		one, two := s.dial(t, clientv3.Config{}), s.dial(t, clientv3.Config{MaxUnaryRetries: 1})
		two.SetEndpoints(s.addr, s.addr)
		for _, txn := range []*pb.TxnRequest{put, readTxn} {
			for _, c := range []struct {
				kv         pb.KVClient
				rejections int32
				want       codes.Code
			}{
				{wire.KV(two), 3, codes.OK},
				{serversOfClient(t, two).KV(), 3, codes.OK},
				{wire.KV(two), 1000, codes.Unavailable},
				{wire.KV(one), 1000, codes.FailedPrecondition},
			} {
				left.Store(c.rejections)
				_, err := c.kv.Txn(t.Context(), txn)
				require.Equal(t, c.want, status.Code(err), "%v", err)
			}
		}
	}
}
