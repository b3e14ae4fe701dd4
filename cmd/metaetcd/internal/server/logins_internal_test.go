package server

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestLoginsLeaveTheLimitsToOtherRequests(t *testing.T) {
	l := newLimits(parse(t, "--max-concurrent-requests=1", "--max-queued-requests=0", "--max-request-bytes=200"), fakeLibrary{}, nil)
	call := func(method string, req any, meanwhile func()) error {
		_, err := l.unary(t.Context(), req, &grpc.UnaryServerInfo{FullMethod: method}, func(context.Context, any) (any, error) {
			meanwhile()
			return nil, nil
		})
		return err
	}
	login := func(bytes int, meanwhile func()) error {
		return call(pb.Auth_Authenticate_FullMethodName, &pb.AuthenticateRequest{Password: strings.Repeat("x", bytes)}, meanwhile)
	}
	require.NoError(t, login(150, func() {
		require.NoError(t, call(pb.KV_Put_FullMethodName, &pb.PutRequest{Value: make([]byte, 150)}, func() {}))
		require.NoError(t, call(pb.Maintenance_Status_FullMethodName, &pb.StatusRequest{}, func() {}))
	}))
	require.ErrorIs(t, login(201, func() {}), rpctypes.ErrGRPCRequestTooLarge)
}
