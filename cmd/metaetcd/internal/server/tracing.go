package server

import (
	"context"
	"fmt"

	"github.com/spf13/pflag"
	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	semconv "go.opentelemetry.io/otel/semconv/v1.41.0"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// perMillion is the unit of --distributed-tracing-sampling-rate.
const perMillion = 1_000_000

// Tracing holds the tracing flags.
type Tracing struct {
	enabled  bool
	address  string
	service  string
	instance string
	rate     int
}

// AddTracingFlags adds etcd's tracing flags.
func AddTracingFlags(fs *pflag.FlagSet) *Tracing {
	t := &Tracing{}
	fs.BoolVar(&t.enabled, "enable-distributed-tracing", false, "send OpenTelemetry spans of requests to a collector")
	fs.StringVar(&t.address, "distributed-tracing-address", "localhost:4317",
		"`host:port` of the collector, which must accept OTLP over gRPC without TLS")
	fs.StringVar(&t.service, "distributed-tracing-service-name", "metaetcd", "name of the service in the spans")
	fs.StringVar(&t.instance, "distributed-tracing-instance-id", "", "`ID` of this server in the spans")
	fs.IntVar(&t.rate, "distributed-tracing-sampling-rate", 0,
		"traces to sample per million; traces sampled by callers are always continued")
	return t
}

// Provider returns a tracer provider that the caller must shut down, or nil if
// tracing is disabled.
func (t *Tracing) Provider(ctx context.Context) (*sdktrace.TracerProvider, error) {
	if !t.enabled {
		return nil, nil
	}
	if t.rate < 0 || t.rate > perMillion {
		return nil, cli.Usagef("--distributed-tracing-sampling-rate is %d, but must be between 0 and %d",
			t.rate, perMillion)
	}
	exporter, err := otlptracegrpc.New(ctx, otlptracegrpc.WithInsecure(), otlptracegrpc.WithEndpoint(t.address))
	if err != nil {
		return nil, fmt.Errorf("--distributed-tracing-address: %w", err)
	}
	attributes := []attribute.KeyValue{semconv.ServiceName(t.service)}
	if t.instance != "" {
		attributes = append(attributes, semconv.ServiceInstanceID(t.instance))
	}
	service, err := resource.New(ctx, resource.WithAttributes(attributes...))
	if err != nil {
		return nil, err
	}
	return sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter), sdktrace.WithResource(service),
		sdktrace.WithSampler(sdktrace.ParentBased(sdktrace.TraceIDRatioBased(float64(t.rate)/perMillion)))), nil
}

// traceOptions returns the otelgrpc options that propagate traces.
func traceOptions(p *sdktrace.TracerProvider) []otelgrpc.Option {
	return []otelgrpc.Option{
		otelgrpc.WithTracerProvider(p),
		otelgrpc.WithPropagators(propagation.NewCompositeTextMapPropagator(propagation.TraceContext{}, propagation.Baggage{})),
	}
}

// TracedClient returns a dial option that propagates traces to the clusters.
func TracedClient(p *sdktrace.TracerProvider) grpc.DialOption {
	return grpc.WithStatsHandler(otelgrpc.NewClientHandler(traceOptions(p)...))
}
