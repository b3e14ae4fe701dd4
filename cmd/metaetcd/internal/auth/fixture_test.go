package auth_test

import (
	"context"
	"errors"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth"
)

// world is a meta cluster in memory, as far as the package sees it. It has no
// leases; see site.
type world struct {
	t      *testing.T
	logger *zap.Logger
	logs   *observer.ObservedLogs
	leases auth.Leases

	mu         sync.Mutex
	generation int64
	value      []byte
	loads      int
	loadDelay  time.Duration // between reading the state and returning it
	down       bool
	excluded   bool // LeaveFirstVersion was called
}

// noLeases panics if it is asked about a lease.
type noLeases struct{ auth.Leases }

func (noLeases) Epoch() int64 { return 1 }

// inWorld runs a test with a fake clock.
func inWorld(t *testing.T, test func(*testing.T, *world)) {
	synctest.Test(t, func(t *testing.T) {
		core, logs := observer.New(zap.DebugLevel)
		test(t, &world{t: t, logger: zap.New(core), logs: logs, leases: noLeases{}})
	})
}

func (w *world) locked(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

func (w *world) Load(ctx context.Context, known int64) (generation int64, value []byte, err error) {
	var down bool
	var delay time.Duration
	w.locked(func() {
		generation, value, down, delay, w.loads = w.generation, w.value, w.down, w.loadDelay, w.loads+1
	})
	if down {
		<-ctx.Done()
		return 0, nil, errors.New("member ash is unavailable")
	}
	time.Sleep(delay)
	if generation <= known {
		value = nil
	}
	return generation, value, nil
}

func (w *world) Swap(_ context.Context, old int64, value []byte) (ok bool, err error) {
	w.locked(func() {
		if ok = w.generation == old; ok {
			w.generation, w.value = old+1, value
		}
	})
	return ok, nil
}

func (*world) LoadCopy(context.Context, int64) (int64, []byte, error) {
	return 0, nil, errors.New("the coordinator is unavailable")
}

func (*world) Unprotected() bool { return false }

func (*world) Settle(context.Context) error { return nil }

func (w *world) LeaveFirstVersion(context.Context) error {
	w.locked(func() { w.excluded = true })
	return nil
}

func options(t *testing.T, args ...string) *auth.Options {
	t.Helper()
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	o := auth.AddFlags(fs)
	require.NoError(t, fs.Parse(append([]string{"--bcrypt-cost=4"}, args...)))
	return o
}

// server is one server of a world.
type server struct {
	*auth.Service
	t *testing.T
}

func (w *world) server(args ...string) server {
	w.t.Helper()
	s, err := options(w.t, args...).New(w.t.Context(), auth.Config{
		Storage: w, Leases: w.leases, Logger: w.logger,
		Header: func(context.Context) *pb.ResponseHeader { return &pb.ResponseHeader{} },
	})
	require.NoError(w.t, err)
	w.t.Cleanup(s.Close)
	return server{s, w.t}
}

func errOf[R any](_ R, err error) error { return err }

// addUsers adds root, and ann, who may write /ann/ and read /shared/. A user's
// password is the name plus "-password".
func (s server) addUsers() {
	s.t.Helper()
	ctx := s.t.Context()
	grant := func(kind authpb.Permission_Type, prefix string) error {
		perm := &authpb.Permission{PermType: kind, Key: []byte(prefix + "/"), RangeEnd: []byte(prefix + "0")}
		return errOf(s.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "ann", Perm: perm}))
	}
	require.NoError(s.t, errors.Join(errOf(s.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "ann"})),
		grant(authpb.Permission_READWRITE, "/ann"), grant(authpb.Permission_READ, "/shared"), grant(authpb.Permission_WRITE, "/inbox")))
	for _, name := range []string{"root", "ann"} {
		require.NoError(s.t, errOf(s.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: name + "-password"})))
		require.NoError(s.t, errOf(s.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name})))
	}
}

func (s server) enable() server {
	s.t.Helper()
	s.addUsers()
	require.NoError(s.t, errOf(s.AuthEnable(s.t.Context(), &pb.AuthEnableRequest{})))
	return s
}

func (s server) token(user string) string {
	s.t.Helper()
	resp, err := s.Authenticate(s.t.Context(), &pb.AuthenticateRequest{Name: user, Password: user + "-password"})
	require.NoError(s.t, err)
	return resp.Token
}

func withToken(t *testing.T, token string) context.Context {
	return metadata.NewIncomingContext(t.Context(), metadata.Pairs("token", token))
}

// login returns the context of a user's calls.
func (s server) login(user string) context.Context { return withToken(s.t, s.token(user)) }

// call passes a request through the interceptor, to a handler that returns resp.
func (s server) call(ctx context.Context, req, resp proto.Message) error {
	return errOf(s.Unary(ctx, req, &grpc.UnaryServerInfo{}, func(context.Context, any) (any, error) { return resp, nil }))
}

func (s server) put(ctx context.Context, key string) error {
	return s.call(ctx, &pb.PutRequest{Key: []byte(key)}, nil)
}

// client is the client's end of a stream.
type client struct {
	grpc.ServerStream
	ctx      context.Context
	requests []proto.Message // to be received
}

func (c *client) Context() context.Context { return c.ctx }
func (*client) SendMsg(any) error          { return nil }

func (c *client) RecvMsg(m any) error {
	if len(c.requests) == 0 {
		return io.EOF
	}
	proto.Merge(m.(proto.Message), c.requests[0])
	c.requests = c.requests[1:]
	return nil
}

// open returns a stream as its handler would get it.
func (s server) open(method string, c *client) (stream grpc.ServerStream) {
	require.NoError(s.t, s.Stream(nil, c, &grpc.StreamServerInfo{FullMethod: method}, func(_ any, ss grpc.ServerStream) error {
		stream = ss
		return nil
	}))
	return stream
}
