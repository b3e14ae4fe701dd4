package server

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// authServer implements etcd's Auth service with authentication disabled.
// Clients that have a password learn from it that they need none.
type authServer struct {
	pb.UnimplementedAuthServer // there are no users to manage
	headers                    *headers
}

// Authenticate implements pb.AuthServer.
func (*authServer) Authenticate(context.Context, *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	return nil, rpctypes.ErrGRPCAuthNotEnabled
}

// AuthStatus implements pb.AuthServer.
func (s *authServer) AuthStatus(ctx context.Context, _ *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	return &pb.AuthStatusResponse{Header: s.headers.now(ctx)}, nil
}

// AuthEnable implements pb.AuthServer.
func (*authServer) AuthEnable(context.Context, *pb.AuthEnableRequest) (*pb.AuthEnableResponse, error) {
	return nil, status.Error(codes.Unimplemented,
		"metaetcd: a meta cluster has no users: require client certificates with --client-cert-auth")
}
