package wire

import (
	"context"
	"errors"
	"strings"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// Once makes a unary call whose request leaves this process at most once, but for attempts that the server certainly refused
// before it looked at the request. What is between may call as often as it likes: clientv3 repeats whatever ends with Canceled or
// DeadlineExceeded, and borrowed clients bring interceptors and retry policies of their own.
//
// When an attempt was sent, the error is that attempt's, never that of a later one.
func Once[T any](ctx context.Context, call func(ctx context.Context, opts ...grpc.CallOption) (T, error)) (T, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	g := &gate{cancel: cancel}
	// Without a buffer, gRPC itself sends nothing again once it has handed the request to a connection.
	resp, err := call(ctx, grpc.ForceCodecV2(g), grpc.Header(&g.header), grpc.OnFinish(g.finished), grpc.MaxRetryRPCBufferSize(0))
	if err != nil {
		err = g.why(err)
	}
	return resp, err
}

// errRepeated refuses to send a request again.
var errRepeated = errors.New("metaetcd: the request was sent already")

// gate is the codec of one call. Requests are encoded once per attempt, at the last moment before they are sent.
type gate struct {
	cancel context.CancelFunc // ends the attempts that would come

	mu    sync.Mutex
	sent  bool // a request has left, and may have been applied
	ended bool // … and its attempt is over
	err   error

	header  metadata.MD // gRPC sets it just before each call of finished
	attempt attempt     // the one that was sent
}

// Marshal implements encoding.CodecV2.
func (g *gate) Marshal(v any) (_ mem.BufferSlice, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.sent {
		return nil, errRepeated
	}
	g.sent = true
	g.attempt.request, err = proto.Marshal(v.(proto.Message))
	return mem.BufferSlice{mem.SliceBuffer(g.attempt.request)}, err
}

// Unmarshal implements encoding.CodecV2.
func (*gate) Unmarshal(data mem.BufferSlice, v any) error {
	return proto.Unmarshal(data.Materialize(), v.(proto.Message))
}

// Name is empty, so that the content type stays what it is by default.
func (*gate) Name() string { return "" }

// finished learns how an attempt ended, before whoever made it does.
func (g *gate) finished(err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case !g.sent || g.ended, strings.HasSuffix(status.Convert(err).Message(), errRepeated.Error()):
	case untouched(err):
		g.sent = false
	default:
		g.ended, g.err, g.attempt.responded = true, err, g.header != nil
		if err != nil {
			g.cancel()
		}
	}
}

// why replaces the error of the call by that of the attempt that was sent, if there was one.
func (g *gate) why(err error) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case !g.sent:
		return err
	case status.Code(g.err) == codes.ResourceExhausted && !g.attempt.rejected(g.err):
		return Unfit(g.err)
	case strings.Contains(status.Convert(g.err).Message(), httpTooLarge):
		return status.Error(codes.ResourceExhausted, status.Convert(g.err).Message())
	case g.err != nil:
		return g.err
	}
	return status.Errorf(codes.Unknown, "the request was sent, and its answer was lost: %v", err)
}

const unfitText = "the request was sent, and its answer did not fit"

// Unfit is the error of a request that was carried out, and whose answer was too large for a message, as cause says.
func Unfit(cause error) error { return status.Errorf(codes.Unknown, "%s: %v", unfitText, cause) }

// IsUnfit reports whether an error is that of a request whose answer did not fit.
func IsUnfit(err error) bool {
	return status.Code(err) == codes.Unknown && strings.HasPrefix(status.Convert(err).Message(), unfitText)
}

// untouched reports whether the server refused a request for a reason that is none of its own: it was not applied, and whoever
// made the attempt may have the means to try again.
func untouched(err error) bool {
	switch rpctypes.ErrorDesc(err) {
	case rpctypes.ErrorDesc(rpctypes.ErrGRPCInvalidAuthToken), rpctypes.ErrorDesc(rpctypes.ErrGRPCAuthOldRevision),
		rpctypes.ErrorDesc(rpctypes.ErrGRPCUserEmpty), rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests):
		return true
	}
	return rejectedByServer(err)
}
