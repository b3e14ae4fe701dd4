package server

import (
	"context"
	"strings"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// limits queues the requests beyond --max-concurrent-requests in the order of
// their arrival. It rejects requests beyond the other limits with etcd's errors.
type limits struct {
	maxBytes int
	running  *semaphore.Weighted // requests of the KV and Lease services
	admitted *semaphore.Weighted // those, and the queued ones
	streams  *semaphore.Weighted // long-running calls
	others   *semaphore.Weighted // such as Status, which must work under overload

	// The streams of clients that are anonymous have a limit of their own, or
	// anyone could use up that of the others.
	anonymous        func(context.Context) bool // may be nil
	anonymousStreams *semaphore.Weighted
}

// maxAnonymousStreams limits the streams of clients without a login.
const maxAnonymousStreams = 10_000

func newLimits(o *Options, anonymous func(context.Context) bool) *limits {
	admitted := int64(o.maxRequests) + int64(o.maxQueued)
	return &limits{
		maxBytes: o.maxRequestBytes,
		running:  semaphore.NewWeighted(int64(o.maxRequests)),
		admitted: semaphore.NewWeighted(admitted),
		streams:  semaphore.NewWeighted(int64(o.maxOpenStreams)),
		others:   semaphore.NewWeighted(admitted),

		anonymous:        anonymous,
		anonymousStreams: semaphore.NewWeighted(int64(min(o.maxOpenStreams, maxAnonymousStreams))),
	}
}

// admit waits until a call may run. If it succeeds, the caller must call done.
func (l *limits) admit(ctx context.Context, method string) (done func(), err error) {
	class := l.others
	switch {
	case longRunning[method], method == pb.KV_RangeStream_FullMethodName: // its client sets the pace
		class = l.streams
		if l.anonymous != nil && l.anonymous(ctx) {
			class = l.anonymousStreams
		}
	case strings.HasPrefix(method, "/etcdserverpb.KV/"), strings.HasPrefix(method, "/etcdserverpb.Lease/"):
		class = l.admitted
	}
	if !class.TryAcquire(1) {
		return nil, rpctypes.ErrGRPCRequestTooManyRequests
	}
	if class != l.admitted {
		return func() { class.Release(1) }, nil
	}
	if err := l.running.Acquire(ctx, 1); err != nil {
		class.Release(1)
		return nil, status.FromContextError(err).Err()
	}
	return func() {
		l.running.Release(1)
		class.Release(1)
	}, nil
}

func (l *limits) unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	m, _ := req.(proto.Message)
	if proto.Size(m) > l.maxBytes {
		return nil, rpctypes.ErrGRPCRequestTooLarge
	}
	if info.FullMethod == pb.Auth_Authenticate_FullMethodName {
		// Logins have limits of their own. If they counted here, anyone could
		// use up those of the other requests.
		return handler(ctx, req)
	}
	done, err := l.admit(ctx, info.FullMethod)
	if err != nil {
		return nil, err
	}
	defer done()
	return handler(ctx, req)
}

func (l *limits) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	done, err := l.admit(ss.Context(), info.FullMethod)
	if err != nil {
		return err
	}
	defer done()
	return handler(srv, ss)
}
