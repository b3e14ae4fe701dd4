package server

import (
	"context"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/fair"
)

// limits queues the requests beyond --max-concurrent-requests and rejects those
// beyond the other limits with etcd's errors. Flows share each limit fairly.
type limits struct {
	library  fair.Process
	maxBytes int
	running  *fair.Shares // requests of the KV and Lease services
	admitted *fair.Shares // those, and the queued ones
	streams  *fair.Shares // long-running calls
	others   *fair.Shares // such as Status, which must work under overload

	// Anonymous clients have a separate limit on streams. Otherwise anyone could use up
	// the limit of the authenticated clients.
	anonymous        func(context.Context) bool // may be nil
	anonymousStreams *fair.Shares
}

// maxAnonymousStreams limits the streams of clients without a login.
const maxAnonymousStreams = 10_000

func newLimits(o *Options, library fair.Process, anonymous func(context.Context) bool) *limits {
	admitted := int64(o.maxRequests) + int64(o.maxQueued)
	return &limits{
		library:  library,
		maxBytes: o.maxRequestBytes,
		running:  fair.NewLimit(int64(o.maxRequests), library.Meter("concurrent-requests")),
		admitted: fair.NewLimit(admitted, library.Meter("queued-requests")),
		streams:  fair.NewLimit(int64(o.maxOpenStreams), library.Meter("open-streams")),
		others:   fair.NewLimit(admitted, library.Meter("other-requests")),

		anonymous:        anonymous,
		anonymousStreams: fair.NewLimit(int64(min(o.maxOpenStreams, maxAnonymousStreams)), library.Meter("anonymous-streams")),
	}
}

// admit waits until a call may run. If it succeeds, the caller must call done.
func (l *limits) admit(ctx context.Context, method string, members fair.Members) (done func(), err error) {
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
	flow := fair.FlowOf(ctx, members)
	place, ok := class.TryAcquire(flow, 1)
	if !ok {
		class.Refused(flow)
		return nil, rpctypes.ErrGRPCRequestTooManyRequests
	}
	if class != l.admitted {
		return place.Release, nil
	}
	running, err := l.running.Acquire(ctx, flow, 1)
	if err != nil {
		place.Release()
		return nil, status.FromContextError(err).Err()
	}
	return func() {
		running.Release()
		place.Release()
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
		// Logins have limits of their own. If they counted here, anyone could use up the
		// limits of the other requests.
		return handler(ctx, req)
	}
	done, err := l.admit(ctx, info.FullMethod, l.library.MembersOf(m))
	if err != nil {
		return nil, err
	}
	defer done()
	return handler(ctx, req)
}

func (l *limits) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	done, err := l.admit(ss.Context(), info.FullMethod, 0)
	if err != nil {
		return err
	}
	defer done()
	return handler(srv, ss)
}
