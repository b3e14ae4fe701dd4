package engine

import (
	"context"
	"time"

	"github.com/metaetcd/metaetcd/internal/tracing"
)

// Request tracks a user request for metrics and tracing.
type Request struct {
	e      *Engine
	method string
	start  time.Time
	span   tracing.Span
}

// Begin starts tracking a user request. method is etcd's name for it. The
// caller must serve the request with the returned context, and then call End.
func (e *Engine) Begin(ctx context.Context, method string) (context.Context, Request) {
	start := time.Now()
	ctx, span := e.Tracer.Request(ctx, method)
	return ctx, Request{e, method, start, span}
}

// End records that the request has ended with err.
func (r Request) End(err error) {
	r.e.Metrics.Request(r.method, r.start, err)
	r.span.End(err)
}
