package simnet

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// PasswordCheck is about what bcrypt takes with etcd's default cost.
const PasswordCheck = 100 * time.Millisecond

// PasswordSessions is how many more sessions are renewed if the clusters have passwords.
const PasswordSessions = 32

// PasswordUse says whether a client has a password, and who has created the client.
type PasswordUse string

const (
	// NoPassword is for a client that never logs in.
	NoPassword PasswordUse = ""
	// BorrowedPassword is for a client that the application has created, and passes to New.
	BorrowedPassword PasswordUse = "borrowed clients with passwords"
	// WrappedPassword is BorrowedPassword for a client whose Auth is wrapped, and supplies the password.
	WrappedPassword PasswordUse = "borrowed clients that wrap their Auth"
	// ConnectPassword is for a client that Connect has created.
	ConnectPassword PasswordUse = "the clients of Connect, with passwords"
)

// cpu is the core on which a server checks passwords, one after another.
type cpu struct {
	mu   sync.Mutex
	free time.Time
}

// run waits until the core has done some more work. As in etcd, the caller cannot cancel it.
func (c *cpu) run(work time.Duration) {
	c.mu.Lock()
	c.free = time.Now().Add(max(time.Until(c.free), 0) + work)
	done := c.free
	c.mu.Unlock()
	time.Sleep(time.Until(done))
}

// authenticate stands for etcd's authentication, whose bcrypt would take real time. A login
// is a linearizable read, the check of the password, and a commit.
func (e *Etcd) authenticate(at *Endpoint) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		if login, isLogin := req.(*pb.AuthenticateRequest); isLogin {
			e.Logins.Add(1)
			if !e.password.accepts(login.Password) {
				return nil, rpctypes.ErrGRPCAuthFailed
			}
			time.Sleep(time.Duration(e.ReadTrips.Load()) * RoundTrip)
			at.cpu.run(PasswordCheck)
			if e.LosesLogin.Swap(false) {
				time.Sleep(wire.CommitTimeout)
				return nil, rpctypes.ErrGRPCTimeout
			}
			time.Sleep(time.Duration(e.CommitTrips.Load()) * RoundTrip)
			return &pb.AuthenticateResponse{Token: e.validToken()}, nil
		}
		if token := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC); len(token) > 0 && token[0] != e.validToken() {
			return nil, rpctypes.ErrGRPCInvalidAuthToken
		}
		return handle(ctx, req)
	}
}

func (e *Etcd) validToken() string { return fmt.Sprint("token-", e.expiries.Load()) }

// ExpireTokens makes the cluster reject the tokens that it has issued, except on streams.
func (e *Etcd) ExpireTokens() { e.expiries.Add(1) }

// passwordGrace is how long the previous password stays valid, for the logins in flight.
const passwordGrace = time.Second

// password is the password of a cluster's only user. The zero value is the first password.
type password struct {
	mu      sync.Mutex
	changes int
	changed time.Time
	clients []*clientv3.Client // whose field Password is kept current
}

func (p *password) current() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return fmt.Sprint("password-", p.changes)
}

func (p *password) accepts(given string) bool {
	current := p.current()
	p.mu.Lock()
	defer p.mu.Unlock()
	return given == current || time.Since(p.changed) < passwordGrace
}

// ChangePassword gives the user a new password, which all borrowed clients learn at once.
// As in etcd, the tokens expire. It calls synctest.Wait.
func (e *Etcd) ChangePassword() {
	synctest.Wait() // clientv3 reads the field without a lock.
	p := &e.password
	p.mu.Lock()
	p.changes++
	p.changed = time.Now()
	clients := p.clients
	p.mu.Unlock()
	for _, cli := range clients {
		cli.Password = p.current()
	}
	e.ExpireTokens()
}

// currentLogin is the wrapper of a client with WrappedPassword.
type currentLogin struct {
	clientv3.Auth
	password *password
}

func (a currentLogin) Authenticate(ctx context.Context, name, _ string) (*clientv3.AuthenticateResponse, error) {
	return a.Auth.Authenticate(ctx, name, a.password.current())
}

// newClient creates a client. It does not log in yet, because its cluster may be down.
func (e *Etcd) newClient(t *testing.T, endpoints []string, use PasswordUse, options []grpc.DialOption) *clientv3.Client {
	if use == ConnectPassword {
		to := configfile.Cluster{Endpoints: endpoints, User: "user:" + e.password.current()}
		cli, err := configfile.Dialer{Options: options}.Dial(t.Context(), to)
		require.NoError(t, err)
		return cli
	}
	cfg := clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop(), DialOptions: options}
	if use != NoPassword {
		var created atomic.Bool
		defer created.Store(true)
		skipLogin := func(
			ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			if !created.Load() {
				return rpctypes.ErrGRPCAuthNotEnabled
			}
			return invoke(ctx, method, req, reply, conn, opts...)
		}
		cfg.Username, cfg.Password = "user", e.password.current()
		cfg.DialOptions = slices.Insert(options, 0, grpc.WithChainUnaryInterceptor(skipLogin))
	}
	cli, err := clientv3.New(cfg)
	require.NoError(t, err)
	switch use {
	case WrappedPassword:
		cli.Auth = currentLogin{cli.Auth, &e.password}
	case BorrowedPassword:
		e.password.mu.Lock()
		defer e.password.mu.Unlock()
		e.password.clients = append(e.password.clients, cli)
	}
	return cli
}
