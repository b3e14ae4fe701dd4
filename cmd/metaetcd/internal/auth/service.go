package auth

import (
	"context"
	"encoding/base64"

	"go.uber.org/zap"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
)

// AuthStatus implements pb.AuthServer.
func (s *Service) AuthStatus(ctx context.Context, _ *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	v, err := s.views.current(ctx)
	if err != nil {
		return nil, err
	}
	return &pb.AuthStatusResponse{Header: s.cfg.Header(ctx), Enabled: v.data.enabled, AuthRevision: v.Revision()}, nil
}

// AuthEnable implements pb.AuthServer.
func (s *Service) AuthEnable(ctx context.Context, _ *pb.AuthEnableRequest) (*pb.AuthEnableResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		if !draft.data.enabled { // as in etcd, earlier simple tokens stay invalid
			draft.data.tokenKey = authstate.NewTokenKey()
		}
		return draft.AuthEnable()
	}); err != nil {
		return nil, err
	}
	return &pb.AuthEnableResponse{Header: s.cfg.Header(ctx)}, nil
}

// AuthDisable implements pb.AuthServer.
func (s *Service) AuthDisable(ctx context.Context, _ *pb.AuthDisableRequest) (*pb.AuthDisableResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		draft.AuthDisable()
		return nil
	}); err != nil {
		return nil, err
	}
	return &pb.AuthDisableResponse{Header: s.cfg.Header(ctx)}, nil
}

// hash returns the hash of a password in the form that etcd's store takes.
func (s *Service) hash(password string) (string, error) {
	hash, err := bcrypt.GenerateFromPassword([]byte(password), s.bcryptCost)
	if err != nil {
		return "", status.Error(codes.InvalidArgument, err.Error())
	}
	return base64.StdEncoding.EncodeToString(hash), nil
}

// UserAdd implements pb.AuthServer.
func (s *Service) UserAdd(ctx context.Context, r *pb.AuthUserAddRequest) (*pb.AuthUserAddResponse, error) {
	if !r.Options.GetNoPassword() {
		hash, err := s.hash(r.Password)
		if err != nil {
			return nil, err
		}
		r.Password, r.HashedPassword = "", hash
	}
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.UserAdd(r)
		return err
	}, zap.String("user", r.Name)); err != nil {
		return nil, err
	}
	return &pb.AuthUserAddResponse{Header: s.cfg.Header(ctx)}, nil
}

// UserChangePassword implements pb.AuthServer.
func (s *Service) UserChangePassword(
	ctx context.Context, r *pb.AuthUserChangePasswordRequest,
) (*pb.AuthUserChangePasswordResponse, error) {
	if r.Password != "" {
		hash, err := s.hash(r.Password)
		if err != nil {
			return nil, err
		}
		r.Password, r.HashedPassword = "", hash
	}
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.UserChangePassword(r)
		draft.data.minTokenRevision = draft.Revision()
		return err
	}, zap.String("user", r.Name)); err != nil {
		return nil, err
	}
	return &pb.AuthUserChangePasswordResponse{Header: s.cfg.Header(ctx)}, nil
}

// UserDelete implements pb.AuthServer.
func (s *Service) UserDelete(ctx context.Context, r *pb.AuthUserDeleteRequest) (*pb.AuthUserDeleteResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.UserDelete(r)
		draft.data.minTokenRevision = draft.Revision()
		return err
	}, zap.String("user", r.Name)); err != nil {
		return nil, err
	}
	return &pb.AuthUserDeleteResponse{Header: s.cfg.Header(ctx)}, nil
}

// UserGrantRole implements pb.AuthServer.
func (s *Service) UserGrantRole(
	ctx context.Context, r *pb.AuthUserGrantRoleRequest,
) (*pb.AuthUserGrantRoleResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.UserGrantRole(r)
		return err
	}, zap.String("user", r.User), zap.String("role", r.Role)); err != nil {
		return nil, err
	}
	return &pb.AuthUserGrantRoleResponse{Header: s.cfg.Header(ctx)}, nil
}

// UserRevokeRole implements pb.AuthServer.
func (s *Service) UserRevokeRole(
	ctx context.Context, r *pb.AuthUserRevokeRoleRequest,
) (*pb.AuthUserRevokeRoleResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.UserRevokeRole(r)
		return err
	}, zap.String("user", r.Name), zap.String("role", r.Role)); err != nil {
		return nil, err
	}
	return &pb.AuthUserRevokeRoleResponse{Header: s.cfg.Header(ctx)}, nil
}

// UserGet implements pb.AuthServer.
func (s *Service) UserGet(ctx context.Context, r *pb.AuthUserGetRequest) (*pb.AuthUserGetResponse, error) {
	v, err := s.views.current(ctx)
	if err != nil {
		return nil, err
	}
	resp, err := v.UserGet(r)
	if err != nil {
		return nil, grpcError(err)
	}
	resp.Header = s.cfg.Header(ctx)
	return resp, nil
}

// UserList implements pb.AuthServer.
func (s *Service) UserList(ctx context.Context, r *pb.AuthUserListRequest) (*pb.AuthUserListResponse, error) {
	v, err := s.views.current(ctx)
	if err != nil {
		return nil, err
	}
	resp, err := v.UserList(r)
	if err != nil {
		return nil, grpcError(err)
	}
	resp.Header = s.cfg.Header(ctx)
	return resp, nil
}

// RoleAdd implements pb.AuthServer.
func (s *Service) RoleAdd(ctx context.Context, r *pb.AuthRoleAddRequest) (*pb.AuthRoleAddResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.RoleAdd(r)
		return err
	}, zap.String("role", r.Name)); err != nil {
		return nil, err
	}
	return &pb.AuthRoleAddResponse{Header: s.cfg.Header(ctx)}, nil
}

// RoleDelete implements pb.AuthServer.
func (s *Service) RoleDelete(ctx context.Context, r *pb.AuthRoleDeleteRequest) (*pb.AuthRoleDeleteResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.RoleDelete(r)
		return err
	}, zap.String("role", r.Role)); err != nil {
		return nil, err
	}
	return &pb.AuthRoleDeleteResponse{Header: s.cfg.Header(ctx)}, nil
}

// RoleGrantPermission implements pb.AuthServer.
func (s *Service) RoleGrantPermission(
	ctx context.Context, r *pb.AuthRoleGrantPermissionRequest,
) (*pb.AuthRoleGrantPermissionResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.RoleGrantPermission(r)
		return err
	}, zap.String("role", r.Name), zap.Stringer("permission", r.Perm)); err != nil {
		return nil, err
	}
	return &pb.AuthRoleGrantPermissionResponse{Header: s.cfg.Header(ctx)}, nil
}

// RoleRevokePermission implements pb.AuthServer.
func (s *Service) RoleRevokePermission(
	ctx context.Context, r *pb.AuthRoleRevokePermissionRequest,
) (*pb.AuthRoleRevokePermissionResponse, error) {
	if err := s.change(ctx, func(draft *view) error {
		_, err := draft.RoleRevokePermission(r)
		return err
	}, zap.String("role", r.Role), zap.ByteString("key", r.Key), zap.ByteString("range-end", r.RangeEnd)); err != nil {
		return nil, err
	}
	return &pb.AuthRoleRevokePermissionResponse{Header: s.cfg.Header(ctx)}, nil
}

// RoleGet implements pb.AuthServer.
func (s *Service) RoleGet(ctx context.Context, r *pb.AuthRoleGetRequest) (*pb.AuthRoleGetResponse, error) {
	v, err := s.views.current(ctx)
	if err != nil {
		return nil, err
	}
	resp, err := v.RoleGet(r)
	if err != nil {
		return nil, grpcError(err)
	}
	resp.Header = s.cfg.Header(ctx)
	return resp, nil
}

// RoleList implements pb.AuthServer.
func (s *Service) RoleList(ctx context.Context, r *pb.AuthRoleListRequest) (*pb.AuthRoleListResponse, error) {
	v, err := s.views.current(ctx)
	if err != nil {
		return nil, err
	}
	resp, err := v.RoleList(r)
	if err != nil {
		return nil, grpcError(err)
	}
	resp.Header = s.cfg.Header(ctx)
	return resp, nil
}
