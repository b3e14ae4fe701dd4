// Package server serves etcd's API for a meta cluster: the services that
// metaetcd.Client registers, and the others that etcd's clients and operators
// expect. It is stateless, so any number of servers may serve one meta cluster.
package server

import (
	"context"
	"errors"
	"math"
	"net"
	"net/http"
	"sync"
	"time"

	grpcprom "github.com/grpc-ecosystem/go-grpc-middleware/providers/prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
)

// Config holds the dependencies of a Server.
type Config struct {
	Meta     *metaetcd.Client
	Clusters []survey.Cluster     // the clusters that Meta uses
	Metrics  *prometheus.Registry // for /metrics; the server adds its own
	Logger   *zap.Logger
	Tracing  *sdktrace.TracerProvider // nil disables tracing
}

// Server serves gRPC and HTTP. Call Stop exactly once.
type Server struct {
	end     context.CancelFunc // ends long-running calls
	health  *health.Server
	grpc    *grpc.Server
	http    *http.Server
	own     *clientv3.Client // the meta cluster, for the lock and election services
	conn    *grpc.ClientConn // from the gateway to this server
	serving sync.WaitGroup
	failed  chan error
}

// New starts a server. It takes ownership of the ports, even if it fails.
func (o *Options) New(ctx context.Context, ports *Ports, cfg Config) (_ *Server, err error) {
	s := &Server{
		health: health.NewServer(),
		own:    clientv3.NewCtxClient(context.WithoutCancel(ctx), clientv3.WithZapLogger(cfg.Logger.Named("etcd").WithOptions(zap.IncreaseLevel(zap.ErrorLevel)))),
		failed: make(chan error, 1),
	}
	defer func() {
		if err != nil {
			_ = s.own.Close()
			err = errors.Join(err, ports.Close())
		}
	}()
	headers, err := newHeaders(ctx, cfg.Meta)
	if err != nil {
		return nil, err
	}
	cfg.Meta.Install(s.own) //nolint:contextcheck // what is installed lives as long as the server
	ending, end := context.WithCancel(context.WithoutCancel(ctx))
	s.end = end
	limiter, endings := &limits{bytes: o.maxRequestBytes, requests: int64(o.maxRequests)}, drainer{ending}
	web, inside := newHandover(), bufconn.Listen(1<<20)
	metrics := grpcprom.NewServerMetrics()
	opts := o.grpc()
	if cfg.Tracing != nil {
		opts = append(opts, grpc.StatsHandler(otelgrpc.NewServerHandler(traceOptions(cfg.Tracing)...)))
	}
	s.grpc = grpc.NewServer(append(opts, grpc.Creds(splitter{web}),
		grpc.ChainUnaryInterceptor(metrics.UnaryServerInterceptor(), limiter.unary, endings.unary),
		grpc.ChainStreamInterceptor(metrics.StreamServerInterceptor(), endings.stream))...)
	s.register(cfg, headers, o.name, ports.urls)
	metrics.InitializeMetrics(s.grpc)
	cfg.Metrics.MustRegister(metrics)
	if err := s.openGateway(ctx, o, cfg, inside); err != nil {
		return nil, err
	}
	for _, p := range ports.ports {
		s.serve(func() error { return s.grpc.Serve(p) })
	}
	s.serve(func() error { return s.grpc.Serve(inside) })
	s.serve(func() error { return s.http.Serve(web) })
	s.serve(func() error { return monitor(s.own.Ctx(), cfg.Meta) }) //nolint:contextcheck // it lives as long as the server
	return s, nil
}

const monitorInterval = 2 * time.Second

// monitor returns an error once the metaetcd.Client has shut down. The client
// does so when it detects a violated invariant, such as a foreign write on a
// member, and only a new client can continue.
func monitor(ctx context.Context, meta *metaetcd.Client) error {
	tick := time.NewTicker(monitorInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		if _, err := probe(ctx, meta); status.Code(err) == codes.FailedPrecondition {
			return err
		}
	}
}

func (s *Server) register(cfg Config, headers *headers, name string, urls []string) {
	cfg.Meta.Register(s.grpc)
	pb.RegisterClusterServer(s.grpc, &clusterServer{headers: headers, name: name, urls: urls})
	pb.RegisterMaintenanceServer(s.grpc, &maintenanceServer{
		meta: cfg.Meta, own: s.own, clusters: cfg.Clusters, headers: headers, logger: cfg.Logger, defragmenting: make(chan struct{}, 1),
	})
	pb.RegisterAuthServer(s.grpc, &authServer{headers: headers})
	v3lockpb.RegisterLockServer(s.grpc, v3lock.NewLockServer(s.own))
	v3electionpb.RegisterElectionServer(s.grpc, v3election.NewElectionServer(s.own))
	grpc_health_v1.RegisterHealthServer(s.grpc, s.health)
}

// openGateway creates the HTTP server, which forwards API requests to the gRPC
// server over an in-memory connection.
func (s *Server) openGateway(ctx context.Context, o *Options, cfg Config, inside *bufconn.Listener) (err error) {
	s.conn, err = grpc.NewClient("passthrough:///gateway", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return inside.DialContext(ctx) }),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32)))
	if err != nil {
		return err
	}
	api, err := gateway(context.WithoutCancel(ctx), s.conn)
	if err != nil {
		return errors.Join(err, s.conn.Close())
	}
	mux := httpHandlers(cfg.Meta, cfg.Metrics, o.pprof)
	mux.Handle("/v3/", http.MaxBytesHandler(api, 2*int64(o.maxRequestBytes)+overhead)) // allows for base64 and JSON
	s.http = &http.Server{Handler: mux, ReadHeaderTimeout: time.Minute, ErrorLog: zap.NewStdLog(cfg.Logger.Named("http").WithOptions(zap.IncreaseLevel(zap.ErrorLevel)))}
	return nil
}

func (s *Server) serve(f func() error) {
	s.serving.Go(func() {
		if err := f(); err != nil && !errors.Is(err, grpc.ErrServerStopped) && !errors.Is(err, http.ErrServerClosed) {
			select {
			case s.failed <- err:
			default:
			}
		}
	})
}

// Failed receives an error if a listener fails or the metaetcd.Client shuts
// down.
func (s *Server) Failed() <-chan error { return s.failed }

// Stop waits for requests in flight until ctx ends. It ends watches and other
// long-running calls at once, and their clients resume on another server. When
// it returns, all of the server's resources are released.
func (s *Server) Stop(ctx context.Context) {
	s.health.Shutdown() // sends health-checking clients elsewhere
	s.end()
	graceful := make(chan struct{})
	go func() {
		defer close(graceful)
		s.grpc.GracefulStop()
	}()
	select {
	case <-graceful:
	case <-ctx.Done():
		s.grpc.Stop()
		<-graceful
	}
	if err := s.http.Shutdown(ctx); err != nil {
		_ = s.http.Close()
	}
	_ = s.conn.Close()
	_ = s.own.Close()
	s.serving.Wait()
}
