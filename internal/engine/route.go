package engine

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/compact"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/observe"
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

// Compact is [compact.Compactor.Compact], once the watchers have crossed over to e.
func (e *Engine) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.ResponseHeader, error) {
	within, cancel := e.Stopper.WithContext(ctx)
	defer cancel()
	e.waitAllSynced(within)
	return e.compactor.Compact(ctx, r)
}

// AutoCompact returns the means to compact on a schedule until the process stops.
func (p *Process) AutoCompact() compact.Auto {
	now := func() *compact.Compactor { return p.Now().compactor }
	return compact.Auto{Stopper: p.stopper, Logger: p.logger, Now: now, Compact: p.ServeCompact}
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

// Begin starts tracking a user request; see [observe.Metrics.Begin].
func (p *Process) Begin(ctx context.Context, method string) (context.Context, observe.Request) {
	return p.Metrics.Begin(ctx, p.Tracer, method)
}

// Describe returns the topology that is in force during the call.
func (p *Process) Describe(ctx context.Context) (d observe.Description, err error) {
	err = p.Route(ctx, func(ctx context.Context, e *Engine) (err error) {
		d, err = e.Observed.Describe(ctx)
		return err
	})
	return d, err
}

// Health is [observe.Subject.Health].
func (e *Engine) Health(ctx context.Context) error { return e.Observed.Health(ctx) }
