package server

import (
	"context"
	"crypto/tls"
	"io"
	"math"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/fair"
	"github.com/metaetcd/metaetcd/internal/testutil/asproxy"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestMain(m *testing.M) {
	metaetcdtest.ServeProcess()
	goleak.VerifyTestMain(m)
}

// waitTimeout limits waits that must succeed, even on a slow machine.
const waitTimeout = 30 * time.Second

func bounded(t testing.TB) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	t.Cleanup(cancel)
	return ctx
}

// stub stands in for the services of a meta cluster. Like etcd without a
// leader, it rejects the calls that require one.
type stub struct {
	pb.UnimplementedKVServer
	pb.UnimplementedWatchServer
	put   func(context.Context)                                              // optional
	list  func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) // optional
	watch func(pb.Watch_WatchServer)                                         // runs after a request for the key "large"
	auth  pb.AuthServer                                                      // optional
}

// hungKey is on a member of its own, which is down.
const hungKey = "hung"

// fakeLibrary has hungKey on member 1, and all other keys on member 0.
type fakeLibrary struct{ *fair.Monitor }

func (fakeLibrary) MembersOf(req proto.Message) fair.Members {
	if r, ok := req.(interface{ GetKey() []byte }); ok && string(r.GetKey()) == hungKey {
		return fair.MembersOf(1)
	}
	return fair.MembersOf(0)
}

func (fakeLibrary) AnyDown(members fair.Members) bool { return members&fair.MembersOf(1) != 0 }

// occupy takes n of a limit for a flow of its own.
func occupy(t *testing.T, limit *fair.Shares, n int64) *fair.Share {
	t.Helper()
	share, ok := limit.TryAcquire(fair.Flow{Client: fair.User("occupier")}, n)
	require.True(t, ok)
	return &share
}

func requiresLeader(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)) > 0
}

func (s *stub) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	if requiresLeader(ctx) {
		return nil, rpctypes.ErrGRPCNoLeader
	}
	if string(r.Key) == hungKey {
		<-ctx.Done()
	}
	if s.put != nil {
		s.put(ctx)
	}
	return &pb.PutResponse{Header: &pb.ResponseHeader{Revision: 7}}, nil
}

func (s *stub) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	return s.list(ctx, r)
}

// Watch confirms each request. After one for the key "stall" it stops reading.
func (s *stub) Watch(stream pb.Watch_WatchServer) error {
	if requiresLeader(stream.Context()) {
		return rpctypes.ErrGRPCNoLeader
	}
	for {
		r, err := stream.Recv()
		if err == nil {
			err = stream.Send(&pb.WatchResponse{Created: true})
		}
		if string(r.GetCreateRequest().GetKey()) == "large" {
			s.watch(stream)
		}
		if err != nil || string(r.GetCreateRequest().GetKey()) == "stall" {
			<-stream.Context().Done()
			return stream.Context().Err()
		}
	}
}

func (s *stub) register(r grpc.ServiceRegistrar) {
	pb.RegisterKVServer(r, s)
	pb.RegisterWatchServer(r, s)
	if s.auth != nil {
		pb.RegisterAuthServer(r, s.auth)
	}
}

func uncheckedUnary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	return handler(ctx, req)
}

func uncheckedStream(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	return handler(srv, ss)
}

func parse(t testing.TB, args ...string) *Options {
	t.Helper()
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	o := AddFlags(fs)
	require.NoError(t, fs.Parse(args))
	return o
}

func healthy(context.Context) error { return nil }

// running is a frontend that stops at the end of the test, or when stop is
// called.
type running struct {
	*Ports
	stop func(context.Context)
}

func start(t *testing.T, s *stub, args ...string) running {
	t.Helper()
	o := parse(t, args...)
	ports, err := o.Listen()
	require.NoError(t, err)
	return serveOn(t, o, ports, s)
}

func serveOn(t *testing.T, o *Options, ports *Ports, s *stub) running {
	t.Helper()
	cfg := Config{Clusters: func() []survey.Cluster { return nil }, Metrics: prometheus.NewRegistry(), Logger: zap.NewNop()}
	c := &checks{ctx: t.Context(), alive: healthy, coordinator: healthy, clusters: healthy, clientTLS: o.tlsCheck(ports)}
	f, err := o.serve(t.Context(), ports, cfg, services{
		register: s.register, unary: uncheckedUnary, stream: uncheckedStream,
		validate: func(context.Context, string, proto.Message) error { return nil },
		user:     func(ctx context.Context) string { return strings.Join(tokensOf(ctx), "") },
		library:  fakeLibrary{}, monitoring: monitoring(c, cfg.Metrics, cfg.Logger),
	})
	require.NoError(t, err)
	var once sync.Once
	r := running{ports, func(ctx context.Context) { once.Do(func() { f.stop(ctx) }) }}
	t.Cleanup(func() { r.stop(t.Context()) })
	return r
}

// plainAndTLS returns the flags for an http and an https URL, in that order.
func plainAndTLS(t testing.TB, more ...string) []string {
	t.Helper()
	return append(append(certificate(t), "--listen-client-urls=http://127.0.0.1:0, https://127.0.0.1:0"), more...)
}

func certificate(t testing.TB) []string {
	t.Helper()
	info, err := transport.SelfCert(zap.NewNop(), t.TempDir(), []string{"127.0.0.1:0"}, 1)
	require.NoError(t, err)
	return []string{"--cert-file=" + info.CertFile, "--key-file=" + info.KeyFile}
}

func clientTLS(protocols ...string) *tls.Config {
	return &tls.Config{InsecureSkipVerify: true, NextProtos: protocols}
}

// dial connects to a URL with gRPC. Like a proxy, it changes a setting of
// HTTP/2, so with TLS its requests go through the HTTP server.
func dial(t testing.TB, url string, protocols ...string) *grpc.ClientConn {
	t.Helper()
	return dialWith(t, url, asproxy.TLS(clientTLS(protocols...)), grpc.WithStaticStreamWindowSize(window))
}

// dialWith connects to a URL with gRPC. It uses secure if the URL has TLS.
func dialWith(t testing.TB, url string, secure credentials.TransportCredentials, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	scheme, target, _ := strings.Cut(url, "://")
	creds := insecure.NewCredentials()
	if strings.HasSuffix(scheme, "s") {
		creds = secure
	}
	if strings.HasPrefix(scheme, "unix") {
		target = "unix:" + target
	}
	conn, err := grpc.NewClient(target, append(opts, grpc.WithTransportCredentials(creds), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))...)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func put(ctx context.Context, conn *grpc.ClientConn) error {
	_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{})
	return err
}

func create(key string) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}}
}

// watch opens a stream, and returns it with the error of its first response.
func watch(ctx context.Context, t *testing.T, conn *grpc.ClientConn, key string) (pb.Watch_WatchClient, error) {
	t.Helper()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	require.NoError(t, err)
	_ = stream.Send(create(key)) // Recv returns the error
	_, err = stream.Recv()
	return stream, err
}

// reply is an HTTP response that has been read.
type reply struct {
	code, major int
	header      http.Header
	body        string
}

// request sends an HTTP request. headers alternate between name and value.
func request(t *testing.T, via *http.Transport, method, url, body string, headers ...string) reply {
	t.Helper()
	if via == nil {
		via = &http.Transport{TLSClientConfig: clientTLS()}
		defer via.CloseIdleConnections()
	}
	req, err := http.NewRequestWithContext(bounded(t), method, url, strings.NewReader(body))
	require.NoError(t, err)
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	req.Host = req.Header.Get("Host")
	resp, err := via.RoundTrip(req)
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	text, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return reply{resp.StatusCode, resp.ProtoMajor, resp.Header, string(text)}
}

func receive[T any](t *testing.T, from <-chan T) T {
	t.Helper()
	select {
	case v := <-from:
		return v
	case <-time.After(waitTimeout):
		require.FailNow(t, "timed out")
		panic("unreachable")
	}
}
