package server

import (
	"context"
	"errors"
	"math"
	"net"
	"net/http"
	"sync"

	grpcprom "github.com/grpc-ecosystem/go-grpc-middleware/providers/prometheus"
	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"
)

// frontend accepts connections, enforces the limits, and routes requests to
// gRPC services and HTTP endpoints.
type frontend struct {
	logger     *zap.Logger
	ports      *Ports
	maxStreams uint32 // of one connection

	running context.Context // ends when stop begins
	drain   context.CancelFunc
	open    context.Context // its end closes all connections
	close   context.CancelFunc

	// direct has its own connections. behindHTTP gets its requests from the
	// HTTP servers, and must outlive them: GracefulStop would abort those.
	direct, behindHTTP *grpc.Server
	grpcConns          *handover
	http               []*http.Server
	gateway            *grpc.ClientConn // to behindHTTP
	serving            sync.WaitGroup
}

// services is what a frontend serves.
type services struct {
	register   func(grpc.ServiceRegistrar)
	unary      grpc.UnaryServerInterceptor  // checks permissions
	stream     grpc.StreamServerInterceptor // checks permissions
	monitoring http.Handler                 // /metrics and the health endpoints
}

// serve starts a frontend. If it succeeds, the frontend owns the ports.
func (o *Options) serve(ctx context.Context, ports *Ports, cfg Config, what services) (_ *frontend, err error) {
	ctx = context.WithoutCancel(ctx)
	f := &frontend{logger: cfg.Logger, ports: ports, maxStreams: o.maxStreams, grpcConns: newHandover()}
	inside := bufconn.Listen(1 << 20)
	f.gateway, err = grpc.NewClient("passthrough:///gateway", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return inside.DialContext(ctx) }),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, err
	}
	lists := newListBudget(o.responseBudget, func() int { return len(cfg.Clusters()) - 1 }, cfg.Logger)
	api, err := newGateway(ctx, f.gateway, o.maxJSONBytes(), lists)
	if err != nil {
		return nil, errors.Join(err, f.gateway.Close())
	}
	f.running, f.drain = context.WithCancel(ctx)
	f.open, f.close = context.WithCancel(ctx)
	f.newGRPCServers(o, cfg, lists, what)
	// Serve returns only when stop has closed these listeners.
	f.serving.Go(func() { _ = f.direct.Serve(f.grpcConns) })
	f.serving.Go(func() { _ = f.behindHTTP.Serve(inside) })

	endpoints := o.endpoints(api, what.monitoring)
	handlers := map[role]http.Handler{
		grpcAndHTTP: routeGRPC(f.behindHTTP, o.maxMessageBytes(), endpoints),
		httpOnly:    endpoints,
		metricsOnly: what.monitoring,
	}
	for _, p := range ports.ports {
		web := newHandover()
		if p.role != grpcOnly {
			server := o.httpServer(handlers[p.role], cfg.Logger)
			f.http = append(f.http, server)
			f.serving.Go(func() { _ = server.Serve(web) })
		}
		f.serving.Go(func() { f.accept(p, web) })
	}
	return f, nil
}

func (f *frontend) newGRPCServers(o *Options, cfg Config, lists *listBudget, what services) {
	var detail []grpcprom.ServerMetricsOption
	if o.metrics == "extensive" {
		detail = append(detail, grpcprom.WithServerHandlingTimeHistogram())
	}
	metrics, limiter, endings := grpcprom.NewServerMetrics(detail...), newLimits(o), drainer{f.running}
	opts := append(o.grpc(), grpc.ForceServerCodecV2(newCodec()),
		grpc.ChainUnaryInterceptor(metrics.UnaryServerInterceptor(), limiter.unary, endings.unary, what.unary, lists.unary),
		grpc.ChainStreamInterceptor(metrics.StreamServerInterceptor(), limiter.stream, paceStream, endings.stream, what.stream))
	if cfg.Tracing != nil {
		opts = append(opts, grpc.StatsHandler(otelgrpc.NewServerHandler(traceOptions(cfg.Tracing)...)))
	}
	f.behindHTTP = grpc.NewServer(opts...)
	f.direct = grpc.NewServer(append(opts, grpc.MaxConcurrentStreams(o.maxStreams), grpc.Creds(handshaken{insecure.NewCredentials()}))...)
	what.register(f.direct)
	what.register(f.behindHTTP)
	metrics.InitializeMetrics(f.direct)
	cfg.Metrics.MustRegister(metrics)
}

// stop ends long-running calls at once, and waits for other requests until ctx
// ends. Then it closes all connections, whatever their clients do.
func (f *frontend) stop(ctx context.Context) {
	_ = f.ports.Close()
	defer context.AfterFunc(ctx, f.close)()
	var graceful sync.WaitGroup
	graceful.Go(f.direct.GracefulStop)
	for _, server := range f.http {
		graceful.Go(func() { _ = server.Shutdown(ctx) })
	}
	f.drain()
	graceful.Wait()
	f.close()
	_ = f.gateway.Close()
	f.behindHTTP.Stop()
	f.serving.Wait()
}
