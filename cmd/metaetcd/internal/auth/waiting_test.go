package auth_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// waitingCalls begin a call, run meanwhile while it waits, and return the error of
// its next response.
var waitingCalls = map[string]func(ctx context.Context, s server, meanwhile func()) error{
	"observe": func(ctx context.Context, s server, meanwhile func()) error {
		requests := []proto.Message{&v3electionpb.LeaderRequest{Name: own}}
		stream := s.open(v3electionpb.Election_Observe_FullMethodName, &client{ctx: ctx, requests: requests})
		require.NoError(s.t, stream.RecvMsg(&v3electionpb.LeaderRequest{}))
		require.NoError(s.t, stream.SendMsg(&v3electionpb.LeaderResponse{}))
		meanwhile()
		return stream.SendMsg(&v3electionpb.LeaderResponse{})
	},
	"lock":     waitingCall(v3lockpb.Lock_Lock_FullMethodName, &v3lockpb.LockRequest{Name: own}),
	"campaign": waitingCall(v3electionpb.Election_Campaign_FullMethodName, &v3electionpb.CampaignRequest{Name: own}),
}

func waitingCall(method string, req proto.Message) func(context.Context, server, func()) error {
	return func(ctx context.Context, s server, meanwhile func()) error {
		info := &grpc.UnaryServerInfo{FullMethod: method}
		return errOf(s.Unary(ctx, req, info, func(context.Context, any) (any, error) {
			meanwhile()
			return nil, nil
		}))
	}
}

func TestWaitingCallsEndWithTheirPermission(t *testing.T) {
	for name, call := range waitingCalls {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				s, other := w.server(), w.server()
				require.ErrorIs(t, call(t.Context(), s, func() { other.enable() }), rpctypes.ErrGRPCUserEmpty)
				require.NoError(t, call(s.login("ann"), s, func() {
					time.Sleep(time.Hour) // the token expires
					require.NoError(t, errOf(other.RoleAdd(other.login("root"), &pb.AuthRoleAddRequest{Name: "new"})))
				}))
				root := other.login("root")
				require.ErrorIs(t, call(s.login("ann"), s, func() {
					change := &pb.AuthUserChangePasswordRequest{Name: "ann", Password: "ann-password"} // a new salt
					require.NoError(t, errOf(other.UserChangePassword(root, change)))
				}), rpctypes.ErrGRPCInvalidAuthToken)
				require.ErrorIs(t, call(s.login("ann"), s, func() {
					revoke := &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "ann"}
					require.NoError(t, errOf(other.UserRevokeRole(root, revoke)))
				}), errDenied)
			})
		})
	}
}
