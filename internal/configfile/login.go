package configfile

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
)

// login lets a client with a password be created while its cluster is
// unavailable. clientv3 authenticates at once and fails if there is no
// response. login then reports that authentication is disabled, so clientv3
// authenticates later, when a server requires it.
type login struct {
	timeout time.Duration // limits the first attempt; 0 skips it
	opened  atomic.Bool
}

func (l *login) unary(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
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
