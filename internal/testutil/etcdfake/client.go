package etcdfake

import (
	"context"
	"errors"
	"math/rand/v2"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// Interceptor runs between a client and the server, in the caller's goroutine.
// Calling do executes the request. An Interceptor may delay or drop the request
// and replace the response.
type Interceptor func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error)

// Client returns a client of the server. The interceptor may be nil.
func (s *Server) Client(via Interceptor) pb.KVClient {
	return &client{s: s, via: via}
}

type client struct {
	s   *Server
	via Interceptor
}

func (c *client) call(ctx context.Context, req proto.Message) (proto.Message, error) {
	if err := ctx.Err(); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	do := func() (proto.Message, error) { return c.s.handle(req) }
	if c.via == nil {
		return do()
	}
	resp, err := c.via(ctx, req, do)
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		err = status.FromContextError(err).Err()
	}
	return resp, err
}

// typedResponse casts resp to T. It returns the zero T if err is not nil.
func typedResponse[T proto.Message](resp proto.Message, err error) (t T, _ error) {
	if err != nil {
		return t, err
	}
	return resp.(T), nil
}

func (c *client) Range(ctx context.Context, req *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	return typedResponse[*pb.RangeResponse](c.call(ctx, req))
}

func (c *client) Put(ctx context.Context, req *pb.PutRequest, _ ...grpc.CallOption) (*pb.PutResponse, error) {
	return typedResponse[*pb.PutResponse](c.call(ctx, req))
}

func (c *client) DeleteRange(
	ctx context.Context, req *pb.DeleteRangeRequest, _ ...grpc.CallOption,
) (*pb.DeleteRangeResponse, error) {
	return typedResponse[*pb.DeleteRangeResponse](c.call(ctx, req))
}

func (c *client) Txn(ctx context.Context, req *pb.TxnRequest, _ ...grpc.CallOption) (*pb.TxnResponse, error) {
	return typedResponse[*pb.TxnResponse](c.call(ctx, req))
}

func (c *client) Compact(
	ctx context.Context, req *pb.CompactionRequest, _ ...grpc.CallOption,
) (*pb.CompactionResponse, error) {
	return typedResponse[*pb.CompactionResponse](c.call(ctx, req))
}

func (c *client) RangeStream(context.Context, *pb.RangeRequest, ...grpc.CallOption) (pb.KV_RangeStreamClient, error) {
	return nil, status.Error(codes.Unimplemented, "etcdfake: no RangeStream")
}

// ErrLost is the error for a lost request or response. The client cannot know
// whether the request was applied.
var ErrLost = status.Error(codes.Unavailable, "etcdfake: connection lost")

// Faults describes an unreliable network.
type Faults struct {
	MaxDelay    time.Duration // applies to the request and again to the response
	LoseRequest float64       // probability
	LoseReply   float64       // probability
}

// Interceptor returns an interceptor that injects the faults at random.
func (f Faults) Interceptor(tb testing.TB) Interceptor {
	random := seed.Rand(tb)
	return func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if err := f.delay(ctx, random); err != nil {
			return nil, err
		}
		if random.Float64() < f.LoseRequest {
			return nil, ErrLost
		}
		resp, err := do()
		if err := f.delay(ctx, random); err != nil {
			return nil, err
		}
		if random.Float64() < f.LoseReply {
			return nil, ErrLost
		}
		return resp, err
	}
}

func (f Faults) delay(ctx context.Context, random *rand.Rand) error {
	if f.MaxDelay <= 0 {
		return nil
	}
	timer := time.NewTimer(time.Duration(random.Int64N(int64(f.MaxDelay))))
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
		return nil
	}
}

// Writes reports whether req may write. Ranges, compactions and read-only
// transactions do not.
func Writes(req proto.Message) bool {
	switch r := req.(type) {
	case *pb.RangeRequest, *pb.CompactionRequest:
		return false
	case *pb.TxnRequest:
		return request.Writes(r)
	}
	return true
}
