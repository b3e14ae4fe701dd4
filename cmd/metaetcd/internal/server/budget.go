package server

import (
	"context"
	"math"
	"slices"
	"sync/atomic"

	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// listBudget limits the bytes of all lists that the server is reading or
// sending. A list is a range request, or a transaction that only reads.
//
// The size of a list is unknown until the members respond. So a list (1) takes
// an allowance from the free budget, without waiting, and gRPC discards any
// member's response that exceeds it. In that case the list (2) waits for the
// size that gRPC reported, and starts over. It (3) keeps the size of its
// response until the client has received it.
//
// A list takes at most three quarters of the budget, and may then have any
// size. Two such lists take turns, and smaller ones can run beside either.
type listBudget struct {
	*sendBudget
	total   int64
	members func() int // a move changes their number
}

// smallList is the size up to which a list never waits for the budget.
// --max-concurrent-requests limits the number of such lists.
const smallList = 256 << 10

func newListBudget(total int64, members func() int, to *recipients, lg *zap.Logger) *listBudget {
	return &listBudget{sendBudget: newSendBudget(total, 0, to, lg), total: total, members: members}
}

func (b *listBudget) maxShare() int64 { return b.total - b.total/4 }

// takeFree takes an eighth of the free bytes, unless other lists are waiting.
func (b *listBudget) takeFree() int64 {
	n := (b.total - b.taken.Load()) / 8
	if n < smallList || !b.bytes.TryAcquire(n) {
		return 0
	}
	b.taken.Add(n)
	return n
}

func (b *listBudget) unary(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	if !isList(req) {
		return handler(ctx, req)
	}
	for share := b.takeFree(); ; {
		a := &allowance{budget: b, bytes: max(share, smallList), unlimited: share == b.maxShare()}
		resp, err := a.run(ctx, req, handler)
		if m, ok := resp.(proto.Message); ok && err == nil {
			return b.hold(ctx, m, share), nil
		}
		b.release(share)
		needed := a.needed.Load()
		if needed == 0 {
			return nil, err
		}
		share = min(max(needed, 2*a.bytes), b.maxShare())
		if err := b.take(ctx, share); err != nil {
			return nil, err
		}
	}
}

// isList reports whether a request may have a response of any size, and can be
// repeated.
func isList(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return len(r.RangeEnd) > 0 && !r.CountOnly
	case *pb.TxnRequest:
		return onlyReads(r)
	}
	return false
}

func onlyReads(txn *pb.TxnRequest) bool {
	mayWrite := func(op *pb.RequestOp) bool {
		return op.GetRequestRange() == nil && (op.GetRequestTxn() == nil || !onlyReads(op.GetRequestTxn()))
	}
	return !slices.ContainsFunc(txn.Success, mayWrite) && !slices.ContainsFunc(txn.Failure, mayWrite)
}

// allowance limits what one attempt of a list reads from the members.
type allowance struct {
	budget    *listBudget
	bytes     int64
	unlimited bool

	attempt context.Context
	abort   context.CancelFunc
	read    atomic.Int64
	needed  atomic.Int64 // an estimate, set if bytes was too little
}

type allowanceKey struct{}

func (a *allowance) run(ctx context.Context, req any, handler grpc.UnaryHandler) (any, error) {
	a.attempt, a.abort = context.WithCancel(context.WithValue(ctx, allowanceKey{}, a))
	defer a.abort()
	return handler(a.attempt, req) //nolint:contextcheck // it derives from ctx
}

// LimitedClient returns the dial option with which the clients of the members
// enforce --max-inflight-response-bytes.
func LimitedClient() grpc.DialOption { return grpc.WithChainUnaryInterceptor(limitRead) }

func limitRead(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	a, ok := ctx.Value(allowanceKey{}).(*allowance)
	if !ok || a.attempt.Err() != nil || !isList(req) {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	within := func(limit int64) error {
		return invoke(ctx, method, req, reply, cc,
			append(slices.Clip(opts), grpc.MaxCallRecvMsgSize(int(min(limit, math.MaxInt32))))...)
	}
	if a.unlimited {
		// gRPC holds a response three times while it decodes it. If a range of
		// values is too large, the library reads it in chunks instead.
		if r, ok := req.(*pb.RangeRequest); ok && !r.KeysOnly {
			return within(max(a.budget.total/8, smallList))
		}
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	members := int64(max(a.budget.members(), 1))
	err := within(a.bytes / members)
	if m, ok := reply.(proto.Message); ok && err == nil {
		if read := a.read.Add(int64(proto.Size(m))); read > a.bytes {
			a.exceeded(read)
		}
		return nil
	}
	size, discarded := wire.DiscardedSize(err)
	if !discarded {
		return err
	}
	a.exceeded((size + size/8) * members) // the other members hold about as much
	if ctx.Err() == nil {                 // the call belongs to work that outlives the list
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	return status.FromContextError(ctx.Err()).Err()
}

func (a *allowance) exceeded(needed int64) {
	a.needed.CompareAndSwap(0, needed)
	a.abort()
}
