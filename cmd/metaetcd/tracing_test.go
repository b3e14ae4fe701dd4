package main

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// spans is a collector.
type spans struct {
	collector.UnimplementedTraceServiceServer
	mu    sync.Mutex
	names map[string]map[string]bool // span names by trace
}

func (s *spans) Export(_ context.Context, r *collector.ExportTraceServiceRequest) (*collector.ExportTraceServiceResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, from := range r.ResourceSpans {
		for _, scope := range from.ScopeSpans {
			for _, span := range scope.Spans {
				trace := string(span.TraceId)
				if s.names[trace] == nil {
					s.names[trace] = map[string]bool{}
				}
				s.names[trace][span.Name] = true
			}
		}
	}
	return &collector.ExportTraceServiceResponse{}, nil
}

// inOneTrace reports whether one trace has all these spans.
func (s *spans) inOneTrace(names ...string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, trace := range s.names {
		n := 0
		for _, name := range names {
			if trace[name] {
				n++
			}
		}
		if n == len(names) {
			return true
		}
	}
	return false
}

// TestTracing finds one trace that goes from the server through the library to a member.
func TestTracing(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	got, g := &spans{names: map[string]map[string]bool{}}, grpc.NewServer()
	collector.RegisterTraceServiceServer(g, got)
	var serving sync.WaitGroup
	serving.Go(func() { _ = g.Serve(l) })
	t.Cleanup(func() { g.Stop(); serving.Wait() })

	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	server := startServing(t, append([]string{
		"serve", "--listen-client-urls=http://127.0.0.1:0",
		"--enable-distributed-tracing", "--distributed-tracing-address=" + l.Addr().String(), "--distributed-tracing-sampling-rate=1000000",
	}, flagsOf(cluster)...)...)
	_, err = dial(t, server.url).Put(t.Context(), "/traced", "")
	require.NoError(t, err)
	require.Zero(t, server.stop()) // flushes the spans
	require.Eventually(t, func() bool {
		return got.inOneTrace("etcdserverpb.KV/Put", "Put", "Txn member-0", "etcdserverpb.KV/Txn")
	}, waitTimeout, 10*time.Millisecond, "%v", got.names)
}
