package tracing

import (
	"context"

	"go.opentelemetry.io/otel/trace"
)

// Callers is the set of callers that share one request. The zero value is
// empty. It is not safe for concurrent use.
type Callers struct {
	n int // number of callers, with or without a span
	// first is the first recording span, or else the first span. It is nil if
	// no caller has one.
	first  trace.Span
	others []trace.Span // the other recording spans
}

// Add adds the caller of ctx, or all its callers if ctx came from [Callers.In].
func (c *Callers) Add(ctx context.Context) {
	span := trace.SpanFromContext(ctx)
	if !span.SpanContext().IsValid() {
		c.n++
		return
	}
	c.add(span)
	all := callersOf(ctx)
	for _, other := range all.others {
		c.add(other)
	}
	c.n += max(all.n, 1)
}

func (c *Callers) add(span trace.Span) {
	switch recorded := span.IsRecording(); {
	case c.first == nil, recorded && !c.first.IsRecording():
		c.first = span
	case recorded:
		c.others = append(c.others, span)
	}
}

// AddAll adds all callers in more.
func (c *Callers) AddAll(more Callers) {
	c.n += more.n
	if more.first != nil {
		c.add(more.first)
	}
	for _, other := range more.others {
		c.add(other)
	}
}

type callersKey struct{}

// In returns a child of ctx for work done on behalf of the callers. It carries
// their spans, but nothing else from their contexts.
func (c Callers) In(ctx context.Context) context.Context {
	if c.first == nil {
		return ctx
	}
	ctx = trace.ContextWithSpan(ctx, c.first)
	if c.n > 1 {
		ctx = context.WithValue(ctx, callersKey{}, c)
	}
	return ctx
}

// callersOf returns the callers that In stored in ctx. The result is empty if
// there was only one caller, or if ctx has since been given another span.
func callersOf(ctx context.Context) Callers {
	all, ok := ctx.Value(callersKey{}).(Callers)
	if !ok || all.first.SpanContext().SpanID() != trace.SpanContextFromContext(ctx).SpanID() {
		return Callers{}
	}
	return all
}

// Follow returns a child of ctx that carries the spans of from, but nothing
// else from it.
func Follow(ctx, from context.Context) context.Context {
	var c Callers
	c.Add(from)
	return c.In(ctx)
}
