package configfile

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// login lets a client with a password be created while its cluster is
// unavailable. clientv3 authenticates at once and fails if there is no
// response. login then reports that authentication is disabled, so clientv3
// authenticates later, when a server requires it.
type login struct {
	timeout time.Duration // limits the first attempt; 0 skips it
	opened  atomic.Bool
}

func (l *login) unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if strings.HasPrefix(method, "/"+pb.Auth_ServiceDesc.ServiceName+"/") {
		// These calls go through raft, and are not hedged. With this, a server that
		// is cut off from its peers rejects them, and clientv3 asks the next.
		ctx = clientv3.WithRequireLeader(ctx)
	}
	if l.opened.Load() {
		return invoker(ctx, method, req, reply, cc, opts...)
	}
	if l.timeout == 0 {
		return rpctypes.ErrGRPCAuthNotEnabled
	}
	ctx, cancel := context.WithTimeout(ctx, l.timeout)
	defer cancel()
	err := invoker(ctx, method, req, reply, cc, opts...)
	if wire.IsTransient(err) {
		return rpctypes.ErrGRPCAuthNotEnabled
	}
	return err
}

// withCurrentPassword gives each of clientv3's own logins the current password,
// instead of the initial password that clientv3 repeats. A caller of Authenticate who
// checks another user or password is not affected.
func withCurrentPassword(user, initial string, current func() string) grpc.UnaryClientInterceptor {
	return func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		if login, ok := req.(*pb.AuthenticateRequest); ok && login.Name == user && login.Password == initial {
			req = &pb.AuthenticateRequest{Name: user, Password: current()}
		}
		return invoker(ctx, method, req, reply, cc, opts...)
	}
}

// preferPassword keeps a client with a password from acting as the common name
// of its certificate. etcd takes a request without a token for that name's, and
// so never asks for the login that was deferred, or that came before auth was
// enabled.
//
// Each request therefore ends with an invalid token. etcd reads only the first,
// which is clientv3's if it has one. Otherwise etcd rejects the request, and
// clientv3 logs in and repeats it. Streams need nothing, because clientv3 logs
// in before each.
type preferPassword struct {
	rejected atomic.Bool // a server has rejected a token since the last login
	// omit is set for etcd before 3.5.10, which checks tokens even while auth is
	// disabled.
	omit atomic.Bool
}

func (p *preferPassword) unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	isLogin := method == pb.Auth_Authenticate_FullMethodName
	if !isLogin && !p.omit.Load() {
		ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, "none")
	}
	err := invoker(ctx, method, req, reply, cc, opts...)
	switch cause := rpctypes.Error(err); {
	case errors.Is(cause, rpctypes.ErrInvalidAuthToken):
		p.rejected.Store(true)
	case isLogin && errors.Is(cause, rpctypes.ErrAuthNotEnabled):
		p.omit.Store(p.rejected.Load())
	case isLogin && err == nil:
		p.rejected.Store(false)
		p.omit.Store(false)
	}
	return err
}
