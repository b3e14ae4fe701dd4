package bridge

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// errClosing is the error of calls whose Lifecycle has ended. gRPC returns the
// same error on a closed connection.
var errClosing = status.Error(codes.Canceled, "grpc: the client connection is closing")

// Lifecycle ties bridged calls to the lifetime of a client. When it ends, new
// calls fail and calls in progress are canceled, as on a closed connection. A
// nil Lifecycle never ends. It is safe for concurrent use.
type Lifecycle struct {
	ctx context.Context

	conn   *grpc.ClientConn // nil if only ctx ends the Lifecycle
	cancel context.CancelFunc
}

// ConnLifecycle returns a Lifecycle that ends when conn is closed. Calls in
// progress notice that only while Follow is running.
func ConnLifecycle(conn *grpc.ClientConn) *Lifecycle {
	l := &Lifecycle{conn: conn}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l
}

// ContextLifecycle returns a Lifecycle that ends with ctx, or never if ctx is
// nil.
func ContextLifecycle(ctx context.Context) *Lifecycle {
	if ctx == nil {
		return nil
	}
	return &Lifecycle{ctx: ctx}
}

// Follow watches the connection until it is closed or ctx ends.
func (l *Lifecycle) Follow(ctx context.Context) {
	for s := l.conn.GetState(); !l.ended(); s = l.conn.GetState() {
		if !l.conn.WaitForStateChange(ctx, s) {
			return
		}
	}
}

// KVClient returns a client that calls s. It is safe for concurrent use if s is.
func (l *Lifecycle) KVClient(s pb.KVServer) pb.KVClient { return kvClient{s, l} }

// LeaseClient returns a client that calls s. It is safe for concurrent use if s is.
func (l *Lifecycle) LeaseClient(s pb.LeaseServer) pb.LeaseClient { return leaseClient{s, l} }

func (l *Lifecycle) ended() bool {
	switch {
	case l == nil:
		return false
	case l.ctx.Err() != nil:
		return true
	case l.conn == nil, l.conn.GetState() != connectivity.Shutdown:
		return false
	}
	l.cancel()
	return true
}

// cause returns why the Lifecycle ended.
func (l *Lifecycle) cause() error { return context.Cause(l.ctx) }

// done returns a channel that is closed once the end of the Lifecycle has been
// detected.
func (l *Lifecycle) done() <-chan struct{} {
	if l == nil {
		return nil
	}
	return l.ctx.Done()
}

// withContext returns a child of ctx that also ends with the Lifecycle.
func (l *Lifecycle) withContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if l == nil {
		return ctx, func() {}
	}
	return syncutil.Join(ctx, l.ctx)
}

// toStatus converts the error of a call to a status error. It returns
// errClosing if the end of the Lifecycle interrupted the call.
func (l *Lifecycle) toStatus(ctx context.Context, err error) error {
	statusErr := toStatus(err)
	if err != nil && ctx.Err() == nil && l.ended() && (status.Code(statusErr) == codes.Canceled || errors.Is(err, l.cause())) {
		return errClosing
	}
	return statusErr
}
