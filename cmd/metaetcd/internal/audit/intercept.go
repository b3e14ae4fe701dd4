package audit

import (
	"context"
	"errors"
	"path"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth"
)

// Origin describes the connection of a call.
type Origin struct {
	Certificate string `json:"certificate,omitempty"` // the common name of a verified one
	Client      string `json:"client,omitempty"`      // its address
}

// Interceptors logs calls. They must run around the interceptors of package auth.
type Interceptors struct {
	Log    *Log
	Origin func(context.Context) Origin
}

// call is a call in progress.
type call struct {
	log    *Log
	method string
	origin Origin
	user   func() string
}

func (i Interceptors) begin(ctx context.Context, method string) (context.Context, call) {
	ctx, user := auth.WithWitness(ctx)
	return ctx, call{log: i.Log, method: path.Base(method), origin: i.Origin(ctx), user: user}
}

// end logs a request if it belongs in the log. resp is nil after an error.
func (c call) end(req, resp any, err error) {
	r := &record{Origin: c.origin, Method: c.method}
	if changes := r.describe(req, resp); !changes && !isDenial(err) {
		return
	}
	r.Time = time.Now().UTC().Format("2006-01-02T15:04:05.000Z")
	r.User = c.user()
	r.Outcome, r.Error = outcomeOf(req, err)
	r.Revision = r.revisionOf(resp)
	c.log.add(r)
}

// denials are the errors of a client that lacks a login or a permission.
var denials = []error{
	rpctypes.ErrGRPCPermissionDenied, rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCInvalidAuthToken,
	rpctypes.ErrGRPCAuthFailed, rpctypes.ErrGRPCAuthOldRevision,
}

func isDenial(err error) bool {
	return slices.ContainsFunc(denials, func(denial error) bool { return errors.Is(err, denial) })
}

// outcomeOf returns "refused" only for an error that proves that nothing has changed.
func outcomeOf(req any, err error) (outcome, reason string) {
	if err == nil {
		return "ok", ""
	}
	known, ok := errors.AsType[rpctypes.EtcdError](rpctypes.Error(err))
	if !ok {
		return "unknown", status.Code(err).String()
	}
	if isRefusal(req, err, known.Code()) {
		return "refused", known.Error()
	}
	return "unknown", known.Error()
}

// isRefusal reports whether one of etcd's errors proves that req has changed nothing.
// A request of several steps may fail after its first: a revocation deletes the keys
// on the other members before it reports a full one.
func isRefusal(req any, err error, code codes.Code) bool {
	invalid := slices.Contains([]codes.Code{
		codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.Unauthenticated, codes.FailedPrecondition,
	}, code)
	switch req.(type) {
	case *v3lockpb.LockRequest, *v3electionpb.CampaignRequest: // They are checked again after their put.
		return false
	case *pb.LeaseRevokeRequest:
		return isDenial(err) || code == codes.NotFound
	case *pb.CompactionRequest:
		return invalid || code == codes.OutOfRange
	case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.TxnRequest,
		*v3lockpb.UnlockRequest, *v3electionpb.ProclaimRequest, *v3electionpb.ResignRequest:
		// These are atomic. But their reads may be compacted after they have committed.
		return invalid || code == codes.ResourceExhausted
	}
	return invalid
}

// Unary is the interceptor of unary calls.
func (i Interceptors) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	ctx, c := i.begin(ctx, info.FullMethod)
	resp, err := handler(ctx, req)
	if err != nil {
		resp = nil
	}
	c.end(req, resp, err)
	return resp, err
}

// Stream is the interceptor of streams.
func (i Interceptors) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	ctx, c := i.begin(ss.Context(), info.FullMethod)
	s := &stream{ServerStream: ss, ctx: ctx, call: c, single: !info.IsClientStream}
	err := handler(srv, s)
	c.end(s.request, nil, err)
	return err
}

// stream notes the requests of a stream, and logs the watchers that are denied.
type stream struct {
	grpc.ServerStream
	ctx     context.Context
	call    call
	single  bool // it has only one request
	request any  // that one

	mu       sync.Mutex
	watchers []*pb.RangeRequest // the ranges of those that have no response yet, in order
}

// Context implements grpc.ServerStream.
func (s *stream) Context() context.Context { return s.ctx }

// RecvMsg implements grpc.ServerStream.
func (s *stream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if s.single {
		s.request = m
	}
	req, _ := m.(*pb.WatchRequest)
	if create := req.GetCreateRequest(); create != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.watchers = append(s.watchers, &pb.RangeRequest{Key: create.Key, RangeEnd: create.RangeEnd})
	}
	return nil
}

// SendMsg implements grpc.ServerStream.
func (s *stream) SendMsg(m any) error {
	if resp, ok := m.(*pb.WatchResponse); ok && resp.Created {
		watched := s.nextWatcher()
		for _, denial := range denials {
			if resp.Canceled && resp.CancelReason == denial.Error() {
				s.call.end(watched, nil, denial)
			}
		}
	}
	return s.ServerStream.SendMsg(m)
}

func (s *stream) nextWatcher() *pb.RangeRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.watchers) == 0 {
		return &pb.RangeRequest{}
	}
	first := s.watchers[0]
	s.watchers = s.watchers[1:]
	return first
}
