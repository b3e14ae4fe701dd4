package engine

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/tracing"
)

// Route calls serve with the current engine, and again with the next one if the
// topology changes before it has had an effect.
func (p *Process) Route(ctx context.Context, serve func(ctx context.Context, e *Engine) error) error {
	return p.again(ctx, func(e *Engine) error { return e.RequestError(ctx, serve(ctx, e)) })
}

// Serve is Route for a validated request; see Engine.WithLeader.
func (p *Process) Serve(
	ctx context.Context, req proto.Message, serve func(ctx context.Context, e *Engine) error,
) error {
	// The errors of WithLeader itself are final: its write may have been applied.
	return p.again(ctx, func(e *Engine) error {
		return e.WithLeader(ctx, req, func(ctx context.Context) error {
			err := e.awaitUndamaged(ctx, req)
			if err == nil {
				err = serve(ctx, e)
			}
			return e.RequestError(ctx, err)
		})
	})
}

func (p *Process) again(ctx context.Context, attempt func(e *Engine) error) error {
	for {
		e, err := p.Current(ctx)
		if err == nil && !e.unprotected() {
			err = authstore.Check(ctx)
		}
		if err == nil {
			err = attempt(e)
		}
		if err == nil || !errors.Is(err, clock.ErrSuperseded) || errors.Is(err, commit.ErrUnknown) {
			return err
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

// RequestError returns the reason that the engine stopped if that caused err, and
// otherwise err.
func (e *Engine) RequestError(ctx context.Context, err error) error {
	if err == nil || ctx.Err() != nil || !e.Stopper.Stopped() || errors.Is(err, commit.ErrUnknown) {
		return err
	}
	switch status.Code(err) {
	case codes.Canceled, codes.Unavailable, codes.Unknown, codes.DeadlineExceeded:
		return e.Stopper.Cause()
	}
	if errors.Is(err, context.Canceled) {
		return e.Stopper.Cause()
	}
	return err
}

// ServeCompact is Engine.Compact through Serve.
func (p *Process) ServeCompact(ctx context.Context, r *pb.CompactionRequest) (h *pb.ResponseHeader, err error) {
	var begun bool // an earlier engine may have recorded the compaction
	err = p.Serve(ctx, r, func(ctx context.Context, e *Engine) (err error) {
		before := e.Feeds.Compacted.Load()
		h, err = e.Compact(ctx, r)
		if begun && errors.Is(err, rpctypes.ErrGRPCCompacted) && e.Feeds.Compacted.Load() == r.Revision {
			return nil // Compact has repeated its steps.
		}
		begun = begun || before < r.Revision
		return err
	})
	return h, err
}

// Request tracks a user request for metrics and tracing.
type Request struct {
	p      *Process
	method string
	start  time.Time
	span   tracing.Span
}

// Begin starts tracking a user request. method is etcd's name for it. The
// caller must serve the request with the returned context, and then call End.
func (p *Process) Begin(ctx context.Context, method string) (context.Context, Request) {
	start := time.Now()
	ctx, span := p.Tracer.Request(ctx, method)
	return ctx, Request{p, method, start, span}
}

// End records that the request has ended with err.
func (r Request) End(err error) {
	r.p.Metrics.Request(r.method, r.start, err)
	r.span.End(err)
}
