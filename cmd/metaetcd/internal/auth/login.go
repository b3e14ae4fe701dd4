package auth

import (
	"context"

	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// Anyone can make the server hash a password. So logins get half of the
// CPUs, and a queue of their own that is limited in number and in bytes.
const (
	maxLogins     = 4096
	minLoginBytes = 4 << 10 // what a smaller login counts as
)

// Authenticate implements pb.AuthServer.
func (s *Service) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	size := int64(max(proto.Size(r), minLoginBytes))
	if !s.logins.TryAcquire(size) {
		return nil, rpctypes.ErrGRPCRequestTooManyRequests
	}
	defer s.logins.Release(size)
	// Clients that have a password log in even if authentication is disabled.
	if v, err := s.views.current(ctx); err != nil {
		return nil, err
	} else if !v.data.enabled {
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	}
	token, err := s.login(ctx, r)
	if err != nil {
		return nil, grpcError(err)
	}
	return &pb.AuthenticateResponse{Header: s.cfg.Header(ctx), Token: token}, nil
}

// login waits for its turn and returns a token. If the password changes
// meanwhile, the token is of no use, because it is tied to the checked view.
func (s *Service) login(ctx context.Context, r *pb.AuthenticateRequest) (string, error) {
	if err := s.hashing.Acquire(ctx, 1); err != nil {
		return "", err
	}
	defer s.hashing.Release(1)
	v, err := s.views.current(ctx)
	if err != nil {
		return "", err
	}
	if _, err := v.CheckPassword(r.Name, r.Password); err != nil {
		// An unknown name is not logged: it may be a password in the wrong field.
		if len(v.data.users[r.Name].GetPassword()) > 0 {
			s.cfg.Logger.Warn("rejected a login", zap.String("user", r.Name))
		}
		return "", err
	}
	return s.tokens.issue(ctx, v, r.Name)
}
