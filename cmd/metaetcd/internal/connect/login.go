package connect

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
type login struct{ opened atomic.Bool }

// loginTimeout limits the first attempt.
const loginTimeout = 3 * time.Second

func (l *login) unary(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if l.opened.Load() {
		return invoker(ctx, method, req, reply, cc, opts...)
	}
	ctx, cancel := context.WithTimeout(ctx, loginTimeout)
	defer cancel()
	err := invoker(ctx, method, req, reply, cc, opts...)
	if wire.IsTransient(err) {
		return rpctypes.ErrGRPCAuthNotEnabled
	}
	return err
}
