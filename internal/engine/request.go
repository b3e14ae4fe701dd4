package engine

import (
	"context"
	"time"

	"github.com/metaetcd/metaetcd/internal/tracing"
)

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
