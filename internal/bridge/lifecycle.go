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
type Life struct {
	over context.Context

	conn *grpc.ClientConn // nil if only ctx ends the Lifecycle
	end  context.CancelFunc
}

// ConnLifecycle returns a Lifecycle that ends when conn is closed. Calls in
// progress notice that only while Follow is running.
func LifeOf(conn *grpc.ClientConn) *Life {
	l := &Life{conn: conn}
	l.over, l.end = context.WithCancel(context.Background())
	return l
}

// ContextLifecycle returns a Lifecycle that ends with ctx, or never if ctx is
// nil.
func LifeOfContext(ctx context.Context) *Life {
	if ctx == nil {
		return nil
	}
	return &Life{over: ctx}
}

// Follow watches the connection until it is closed or ctx ends.
func (l *Life) Follow(ctx context.Context) {
	for s := l.conn.GetState(); !l.ended(); s = l.conn.GetState() {
		if !l.conn.WaitForStateChange(ctx, s) {
			return
		}
	}
}

// KVClient returns a client that calls s. It is safe for concurrent use if s is.
func (l *Life) KVClient(s pb.KVServer) pb.KVClient { return kvClient{s, l} }

// WatchClient returns a client that calls s. It is safe for concurrent use if s is.
func (l *Life) WatchClient(s pb.WatchServer) pb.WatchClient { return watchClient{s, l} }

// LeaseClient returns a client that calls s. It is safe for concurrent use if s is.
func (l *Life) LeaseClient(s pb.LeaseServer) pb.LeaseClient { return leaseClient{s, l} }

func (l *Life) ended() bool {
	switch {
	case l == nil:
		return false
	case l.over.Err() != nil:
		return true
	case l.conn == nil, l.conn.GetState() != connectivity.Shutdown:
		return false
	}
	l.end()
	return true
}

// cause returns why the Lifecycle ended.
func (l *Life) cause() error { return context.Cause(l.over) }

// done returns a channel that is closed once the end of the Lifecycle has been
// detected.
func (l *Life) done() <-chan struct{} {
	if l == nil {
		return nil
	}
	return l.over.Done()
}

// withContext returns a child of ctx that also ends with the Lifecycle.
func (l *Life) during(ctx context.Context) (context.Context, context.CancelFunc) {
	if l == nil {
		return ctx, func() {}
	}
	return syncutil.Join(ctx, l.over)
}

// toStatus converts the error of a call to a status error. It returns
// errClosing if the end of the Lifecycle interrupted the call.
func (l *Life) toStatus(ctx context.Context, err error) error {
	statusErr := toStatus(err)
	if err != nil && ctx.Err() == nil && l.ended() && (status.Code(statusErr) == codes.Canceled || errors.Is(err, l.cause())) {
		return errClosing
	}
	return statusErr
}
