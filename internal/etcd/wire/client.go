package wire

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/metadata"
)

// NewClient creates an etcd client with the defaults that metaetcd needs, which cfg may
// override. The client has fixed flow-control windows, notices a silent partition within 15 s,
// and lets concurrent calls share one login.
//
// loginTimeout is how long NewClient waits for the cluster to check the password. If the cluster
// does not respond in time, or loginTimeout is 0, the client logs in when it is first used.
func NewClient(cfg clientv3.Config, loginTimeout time.Duration) (*clientv3.Client, error) {
	first := &firstLogin{timeout: loginTimeout}
	defer first.opened.Store(true)
	cfg.DialKeepAliveTime = cmp.Or(cfg.DialKeepAliveTime, 10*time.Second)
	cfg.DialKeepAliveTimeout = cmp.Or(cfg.DialKeepAliveTimeout, 5*time.Second)
	cfg.DialOptions = slices.Concat(FixedWindows(), []grpc.DialOption{
		madeByNewClient{},
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: 5 * time.Second}),
		grpc.WithChainUnaryInterceptor(first.unary),
	}, cfg.DialOptions)
	cli, err := clientv3.New(cfg)
	if err != nil {
		return nil, err
	}
	shareLogins(cli)
	return cli, nil
}

// madeByNewClient is a dial option without effect. It lets newTwin recognize a client that
// NewClient has created.
type madeByNewClient struct{ grpc.EmptyDialOption }

// FixedWindows returns the options that fix a client's flow-control windows at the
// largest size that gRPC would grow them to.
//
// By default, gRPC grows a window only when it measures the connection's highest bandwidth so far.
// Once a busy CPU has lengthened the round trips, that may never happen again. The small window
// then throttles the watch stream from the member, which delays lists and watches. Writes continue
// at full speed, because their responses are small.
func FixedWindows() []grpc.DialOption {
	const window = 16 << 20
	return []grpc.DialOption{grpc.WithStaticStreamWindowSize(window), grpc.WithStaticConnWindowSize(window)}
}

// firstLogin is an interceptor that lets a client with a password be created while its cluster is
// unavailable. clientv3.New logs in at once, and fails if there is no response. In that case
// firstLogin pretends that authentication is disabled, so clientv3 logs in later, when a server
// requires it.
type firstLogin struct {
	timeout time.Duration // timeout limits the first login attempt. If it is 0, that attempt is skipped.
	// opened is set once NewClient has returned.
	opened atomic.Bool
}

func (l *firstLogin) unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if strings.HasPrefix(method, "/"+pb.Auth_ServiceDesc.ServiceName+"/") {
		// Auth calls go through Raft, and are not hedged. Requiring a leader makes a server
		// that is cut off from its peers reject them, so that clientv3 asks the next server.
		ctx = clientv3.WithRequireLeader(ctx)
	}
	if l.opened.Load() {
		return invoker(ctx, method, req, reply, cc, opts...)
	}
	if l.timeout == 0 {
		return rpctypes.ErrGRPCAuthNotEnabled
	}
	ctx, cancel := context.WithTimeout(ctx, l.timeout)
	defer cancel()
	err := invoker(ctx, method, req, reply, cc, opts...)
	if IsTransient(err) {
		return rpctypes.ErrGRPCAuthNotEnabled
	}
	return err
}

// PreferPassword returns a dial option that makes a client with both a password and a certificate
// authenticate with the password. The option must follow the client's other interceptors.
func PreferPassword() grpc.DialOption {
	return grpc.WithChainUnaryInterceptor(new(preferPassword).unary)
}

// preferPassword makes a client that has a password authenticate with it, and not as the
// common name of its certificate. etcd attributes a request without a token to the common
// name. A client that has deferred its login, or tried it before auth was enabled, would
// therefore never be asked to log in.
//
// To prevent that, preferPassword appends an invalid token to each request. etcd reads only
// the first token, which is clientv3's if clientv3 has one. Otherwise etcd rejects the
// request, and clientv3 logs in and repeats it. Streams need no such token, because clientv3
// logs in before it opens each stream.
type preferPassword struct {
	rejected atomic.Bool // rejected is set if a server has rejected a token since the last login.
	// omit turns the invalid token off. It is set for etcd before 3.5.10, which checks tokens
	// even while auth is disabled.
	omit atomic.Bool
}

func (p *preferPassword) unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	isLogin := method == pb.Auth_Authenticate_FullMethodName
	if !isLogin && !p.omit.Load() {
		ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, "none")
	}
	err := invoker(ctx, method, req, reply, cc, opts...)
	cause := rpctypes.Error(err)
	switch {
	case errors.Is(cause, rpctypes.ErrInvalidAuthToken):
		p.rejected.Store(true)
	case isLogin && errors.Is(cause, rpctypes.ErrAuthNotEnabled):
		p.omit.Store(p.rejected.Load())
	case isLogin && err == nil:
		p.rejected.Store(false)
		p.omit.Store(false)
	}
	return err
}
