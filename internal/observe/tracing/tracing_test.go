package tracing

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// fakeSpan is a span that may be recording and keeps its links.
type fakeSpan struct {
	noop.Span
	id       byte
	recorded bool
	parent   byte
	links    []trace.Link
}

func (s *fakeSpan) SpanContext() trace.SpanContext {
	return trace.NewSpanContext(trace.SpanContextConfig{TraceID: trace.TraceID{1}, SpanID: trace.SpanID{s.id}})
}
func (s *fakeSpan) IsRecording() bool       { return s.recorded }
func (s *fakeSpan) AddLink(link trace.Link) { s.links = append(s.links, link) }

// fakeProvider has one tracer, which records all spans.
type fakeProvider struct {
	noop.TracerProvider
	started []*fakeSpan
}

type fakeTracer struct {
	noop.Tracer
	p *fakeProvider
}

func (p *fakeProvider) Tracer(string, ...trace.TracerOption) trace.Tracer { return fakeTracer{p: p} }

func (t fakeTracer) Start(ctx context.Context, _ string, opts ...trace.SpanStartOption) (context.Context, trace.Span) {
	p, cfg := t.p, trace.NewSpanStartConfig(opts...)
	parent := trace.SpanContextFromContext(ctx).SpanID()
	s := &fakeSpan{id: byte(100 + len(p.started)), recorded: true, parent: parent[0], links: cfg.Links()}
	p.started = append(p.started, s)
	return trace.ContextWithSpan(ctx, s), s
}

// fakeKV keeps the context of its last call.
type fakeKV struct {
	pb.KVClient
	ctx context.Context
}

func (k *fakeKV) Txn(ctx context.Context, _ *pb.TxnRequest, _ ...grpc.CallOption) (*pb.TxnResponse, error) {
	k.ctx = ctx
	return nil, errors.New("refused")
}

func spanIn(ctx context.Context, s *fakeSpan) context.Context { return trace.ContextWithSpan(ctx, s) }

func linked(s *fakeSpan) (ids []byte) {
	for _, l := range s.links {
		id := l.SpanContext.SpanID()
		ids = append(ids, id[0])
	}
	return ids
}

// The span of a shared request is a child of the first recording caller's span
// and links to the others, however often the calls were batched.
func TestSharedRequestSpans(t *testing.T) {
	provider, kv := &fakeProvider{}, &fakeKV{}
	traced := New(provider).KV(kv, "ash")
	spans := []*fakeSpan{{id: 1}, {id: 2, recorded: true}, {id: 3, recorded: true}, {id: 4}, {id: 5, recorded: true}}
	var inner, outer Callers
	for _, s := range spans[:4] {
		inner.Add(spanIn(t.Context(), s))
	}
	outer.Add(inner.In(t.Context()))
	outer.Add(t.Context())
	var last Callers
	last.Add(spanIn(t.Context(), spans[4]))
	outer.AddAll(last)
	require.Equal(t, 6, outer.n)

	_, err := traced.Txn(outer.In(context.Background()), nil)
	require.Error(t, err)
	require.Len(t, provider.started, 1)
	asked := provider.started[0]
	require.Equal(t, byte(2), asked.parent)
	require.Equal(t, []byte{3, 5}, linked(asked))
	require.Equal(t, asked.SpanContext(), trace.SpanContextFromContext(kv.ctx), "what the client's interceptors see")
	for _, s := range spans {
		want := []byte(nil)
		if s.id == 3 || s.id == 5 {
			want = []byte{asked.id}
		}
		require.Equal(t, want, linked(s), "span %d", s.id)
	}

	// Nested requests belong to that request alone.
	_, _ = traced.Txn(kv.ctx, nil)
	require.Equal(t, asked.id, provider.started[1].parent)
	require.Empty(t, provider.started[1].links)
}

// A request without a recording caller creates no span. The context still
// carries its callers.
func TestUntracedRequestsHaveNoSpan(t *testing.T) {
	provider, kv := &fakeProvider{}, &fakeKV{}
	traced := New(provider).KV(kv, "ash")
	_, _ = traced.Txn(t.Context(), nil)
	unrecorded := &fakeSpan{id: 1}
	_, _ = traced.Txn(Follow(t.Context(), spanIn(t.Context(), unrecorded)), nil)
	require.Empty(t, provider.started)
	require.Equal(t, unrecorded.SpanContext(), trace.SpanContextFromContext(kv.ctx))
}

// Without tracing, neither a single nor a shared request allocates.
func TestNoTracingIsFree(t *testing.T) {
	tracer, kv := New(nil), &fakeKV{}
	require.Nil(t, tracer)
	require.Same(t, kv, tracer.KV(kv, "ash"))
	type key struct{}
	caller, process := context.WithValue(t.Context(), key{}, 1), t.Context()
	err := errors.New("refused")
	require.Zero(t, testing.AllocsPerRun(100, func() {
		ctx, span := tracer.Request(caller, "Put")
		var all, more Callers
		for range 64 {
			all.Add(ctx)
		}
		more.AddAll(all)
		if more.In(process) != process || Follow(process, ctx) != process {
			panic("a context was created without callers")
		}
		span.End(err)
	}))
}

// Spans include etcd's errors, but not the process's own error texts, which may
// contain keys.
func TestErrorsWithoutKeys(t *testing.T) {
	for err, want := range map[error]string{
		rpctypes.ErrGRPCLeaseExist:                                       "etcdserver: lease already exists",
		status.Error(codes.Unavailable, "connection refused"):            "connection refused",
		status.Error(codes.FailedPrecondition, `it holds the key "abc"`): "FailedPrecondition",
		errors.New(`the put of key "abc" is gone`):                       "Unknown",
	} {
		require.Contains(t, textOf(err), want)
		require.NotContains(t, textOf(err), "abc")
	}
}
