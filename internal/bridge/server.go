package bridge

import (
	"context"
	"fmt"
	"math"
	"net"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
)

// pipeBytes is the buffer of a connection, in each direction.
const pipeBytes = 64 << 10

// Server is a gRPC server in memory. It gives etcd clients a real connection,
// which clientv3.NewKV and its like use instead of a client's fields. It runs no
// goroutine until it has a client, and is safe for concurrent use.
type Server struct {
	endpoint string
	register func(grpc.ServiceRegistrar)
	listener *bufconn.Listener
	serving  sync.WaitGroup

	mu      sync.Mutex
	grpc    *grpc.Server                  // nil until the first client
	clients map[*clientv3.Client]struct{} // those that are open; nil after Close
}

// NewServer returns a Server of the services that register adds. Other methods
// fail with codes.Unimplemented. Its clients report endpoint, but never resolve it.
func NewServer(endpoint string, register func(grpc.ServiceRegistrar)) *Server {
	return &Server{
		endpoint: endpoint,
		register: register,
		listener: bufconn.Listen(pipeBytes),
		clients:  map[*clientv3.Client]struct{}{},
	}
}

// NewClient returns a client whose connections all lead to s, whichever
// endpoints it is given later. install may replace its fields. If s is closed, so
// is the client.
func (s *Server) NewClient(lg *zap.Logger, install func(*clientv3.Client)) *clientv3.Client {
	cli, err := clientv3.New(clientv3.Config{
		Endpoints:          []string{s.endpoint},
		Logger:             lg,
		MaxCallSendMsgSize: math.MaxInt32, // the members enforce their own limits
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return s.listener.DialContext(ctx) }),
			grpc.WithTransportCredentials(insecure.NewCredentials()), // also for endpoints with https://
			grpc.WithChainStreamInterceptor(refuseSnapshots),
			grpc.WithIdleTimeout(0), // see connect
		},
	})
	if err != nil { // New contacts nothing, and its configuration is constant.
		panic(fmt.Errorf("metaetcd: creating an etcd client in memory: %w", err))
	}
	// The default would open another connection for each call of Status.
	cli.Maintenance = clientv3.NewMaintenanceFromMaintenanceClient(pb.NewMaintenanceClient(cli.ActiveConnection()), cli)
	install(cli)
	if !s.add(cli) {
		_ = cli.Close()
	}
	connect(cli)
	return cli
}

// connect waits until the client's connection is ready or closed. Most requests
// bypass the connection, so it would stay idle, which health checks take for a failure.
func connect(cli *clientv3.Client) {
	conn := cli.ActiveConnection()
	conn.Connect()
	for state := conn.GetState(); state == connectivity.Idle || state == connectivity.Connecting; state = conn.GetState() {
		if !conn.WaitForStateChange(cli.Ctx(), state) {
			return
		}
	}
}

// add makes Close close cli, and starts serving. It returns false after Close.
func (s *Server) add(cli *clientv3.Client) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.clients == nil {
		return false
	}
	if s.grpc == nil {
		server := grpc.NewServer(grpc.MaxRecvMsgSize(math.MaxInt32), grpc.WaitForHandlers(true), grpc.UnknownServiceHandler(refuse))
		s.register(server)
		s.serving.Go(func() { _ = server.Serve(s.listener) }) // it ends only with Close
		s.grpc = server
	}
	s.clients[cli] = struct{}{}
	context.AfterFunc(cli.Ctx(), func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.clients, cli)
	})
	return true
}

// Close closes the clients, and waits until the server's goroutines have exited.
func (s *Server) Close() {
	s.mu.Lock()
	server, clients := s.grpc, s.clients
	s.clients = nil
	s.mu.Unlock()
	for cli := range clients {
		_ = cli.Close() // its user may be closing it too
	}
	if server != nil {
		server.Stop()
	}
	_ = s.listener.Close() // it cannot fail
	s.serving.Wait()
}

func refuse(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	return notOffered(method)
}

// refuseSnapshots makes the call of Snapshot fail. clientv3 would report the
// server's refusal only once the snapshot is read.
func refuseSnapshots(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if method == pb.Maintenance_Snapshot_FullMethodName {
		return nil, notOffered(method)
	}
	return open(ctx, desc, cc, method, opts...)
}

func notOffered(method string) error {
	return status.Errorf(codes.Unimplemented,
		"metaetcd: the library does not offer %s: administer a meta cluster with the metaetcd command", method)
}
