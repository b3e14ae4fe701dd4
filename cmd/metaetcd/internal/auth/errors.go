package auth

import (
	"errors"

	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcdauth "go.etcd.io/etcd/server/v3/auth"
)

// grpcErrors maps the errors of etcd's store to those that clients know.
var grpcErrors = map[error]error{
	etcdauth.ErrAuthFailed:           rpctypes.ErrGRPCAuthFailed,
	etcdauth.ErrAuthNotEnabled:       rpctypes.ErrGRPCAuthNotEnabled,
	etcdauth.ErrAuthOldRevision:      rpctypes.ErrGRPCAuthOldRevision,
	etcdauth.ErrInvalidAuthMgmt:      rpctypes.ErrGRPCInvalidAuthMgmt,
	etcdauth.ErrInvalidAuthToken:     rpctypes.ErrGRPCInvalidAuthToken,
	etcdauth.ErrPermissionDenied:     rpctypes.ErrGRPCPermissionDenied,
	etcdauth.ErrPermissionNotGiven:   rpctypes.ErrGRPCPermissionNotGiven,
	etcdauth.ErrPermissionNotGranted: rpctypes.ErrGRPCPermissionNotGranted,
	etcdauth.ErrRoleAlreadyExist:     rpctypes.ErrGRPCRoleAlreadyExist,
	etcdauth.ErrRoleEmpty:            rpctypes.ErrGRPCRoleEmpty,
	etcdauth.ErrRoleNotFound:         rpctypes.ErrGRPCRoleNotFound,
	etcdauth.ErrRoleNotGranted:       rpctypes.ErrGRPCRoleNotGranted,
	etcdauth.ErrRootRoleNotExist:     rpctypes.ErrGRPCRootRoleNotExist,
	etcdauth.ErrRootUserNotExist:     rpctypes.ErrGRPCRootUserNotExist,
	etcdauth.ErrUserAlreadyExist:     rpctypes.ErrGRPCUserAlreadyExist,
	etcdauth.ErrUserEmpty:            rpctypes.ErrGRPCUserEmpty,
	etcdauth.ErrUserNotFound:         rpctypes.ErrGRPCUserNotFound,
}

// grpcError returns err as a client should get it.
func grpcError(err error) error {
	if _, ok := status.FromError(err); ok { // includes nil
		return err
	}
	for own, known := range grpcErrors {
		if errors.Is(err, own) {
			return known
		}
	}
	return status.FromContextError(err).Err()
}
