package wire_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// lateServer reports its version once it has started, and counts the
// transactions that have an operation.
type lateServer struct {
	pb.UnimplementedKVServer
	pb.UnimplementedMaintenanceServer
	version   string
	started   atomic.Bool
	proposals *atomic.Int32
}

func (s *lateServer) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	if !s.started.Load() {
		return nil, status.Error(codes.Unavailable, "not started")
	}
	return &pb.StatusResponse{Version: s.version}, nil
}

func (s *lateServer) Txn(_ context.Context, in *pb.TxnRequest) (*pb.TxnResponse, error) {
	if len(in.Failure) > 0 {
		s.proposals.Add(1)
	}
	return &pb.TxnResponse{Succeeded: true}, nil
}

func TestKVFindsAnOldServerThatMissedTheFirstCheck(t *testing.T) {
	var proposals atomic.Int32
	modern, old := &lateServer{version: "3.5.30", proposals: &proposals}, &lateServer{version: "3.5.0", proposals: &proposals}
	modern.started.Store(true)
	var endpoints []string
	for _, s := range []*lateServer{modern, old} {
		l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
		require.NoError(t, err)
		server := grpc.NewServer()
		pb.RegisterKVServer(server, s)
		pb.RegisterMaintenanceServer(server, s)
		go func() { _ = server.Serve(l) }()
		t.Cleanup(server.Stop)
		endpoints = append(endpoints, l.Addr().String())
	}
	cli, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { _ = cli.Close() })

	kv := wire.KV(cli)
	_, err = kv.Txn(t.Context(), &pb.TxnRequest{})
	require.NoError(t, err)
	require.Zero(t, proposals.Load(), "a missing server alone costs no proposal")

	old.started.Store(true)
	require.Eventually(t, func() bool {
		_, err := kv.Txn(t.Context(), &pb.TxnRequest{})
		return err == nil && proposals.Load() > 0
	}, 10*time.Second, 20*time.Millisecond)
}
