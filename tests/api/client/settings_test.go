package client

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// settingsTimeout limits one step of TestNewWorksWhereverAPlainClientDoes on healthy servers.
const settingsTimeout = 20 * time.Second

// clientRecipe says how an application creates its client for one etcd cluster.
type clientRecipe struct {
	clientv3.Config
	token    string      // token is valid for the user "metaetcd".
	stranger *tls.Config // stranger has the certificate of an unknown user, so a request needs a token.
	// later holds the endpoints that the application sets once the client exists, if any.
	later []string
}

func (r *clientRecipe) add(opts ...grpc.DialOption) { r.DialOptions = append(r.DialOptions, opts...) }

// setting changes a recipe.
type setting func(*clientRecipe)

func dialOption(opts ...grpc.DialOption) setting { return func(r *clientRecipe) { r.add(opts...) } }

// A draw takes one setting from each of these tables, and applies them in this order.
var (
	serverSettings = map[string]setting{
		"one server":            func(r *clientRecipe) { r.Endpoints = r.Endpoints[:1] },
		"three servers":         func(*clientRecipe) {},
		"one of three is down":  func(r *clientRecipe) { r.Endpoints[1] = downAddress },
		"an endpoint is double": func(r *clientRecipe) { r.Endpoints[1] = r.Endpoints[0] },
	}
	loginSettings = map[string]setting{
		"certificate": func(*clientRecipe) {},
		"password": func(r *clientRecipe) {
			r.TLS = r.stranger
			r.Username, r.Password = "metaetcd", "secret"
		},
		"token": func(r *clientRecipe) {
			r.TLS = r.stranger
			r.Token = r.token
		},
		"credentials in a dial option": func(r *clientRecipe) {
			r.TLS = r.stranger
			r.add(grpc.WithPerRPCCredentials(bearer(r.token)))
		},
		"metadata from an interceptor": func(r *clientRecipe) {
			r.TLS = r.stranger
			r.add(amendCalls(func(ctx context.Context, opts []grpc.CallOption) (context.Context, []grpc.CallOption) {
				return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, r.token), opts
			})...)
		},
		defaultCallCredentials: func(r *clientRecipe) {
			r.TLS = r.stranger
			r.add(grpc.WithDefaultCallOptions(grpc.PerRPCCredentials(bearer(r.token))))
		},
		interceptorCredentials: func(r *clientRecipe) {
			r.TLS = r.stranger
			r.add(amendCalls(func(ctx context.Context, opts []grpc.CallOption) (context.Context, []grpc.CallOption) {
				return ctx, append(slices.Clip(opts), grpc.PerRPCCredentials(bearer(r.token)))
			})...)
		},
	}
	schemeSettings = map[string]setting{
		"no scheme":             func(*clientRecipe) {},
		"https":                 schemes("https://", "https://"),
		"https, then no scheme": schemes("https://", ""),
		"https, then http":      schemes("https://", "http://"),
		"no scheme, then http":  schemes("", "http://"),
		"only the first is https": func(r *clientRecipe) {
			r.Endpoints = withScheme("http://", r.Endpoints)
			r.Endpoints[0] = strings.Replace(r.Endpoints[0], "http", "https", 1)
		},
		"TLS in a dial option": func(r *clientRecipe) {
			r.add(grpc.WithTransportCredentials(credentials.NewTLS(r.TLS)))
			r.TLS = nil
		},
		// The system's CAs do not know the servers, so a plain client fails. It still sends no plain text.
		systemCAs: func(r *clientRecipe) {
			schemes("https://", "")(r)
			r.TLS = nil
			r.Username, r.Password = "", "" // clientv3.New would wait for the login.
		},
	}
)

// A draw takes each of these settings with a probability of one in four.
var optionalSettings = map[string]setting{
	"WithUnaryInterceptor": dialOption(grpc.WithUnaryInterceptor(func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		return invoke(ctx, method, req, reply, cc, opts...)
	})),
	"WithStreamInterceptor": dialOption(grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		return open(ctx, desc, cc, method, opts...)
	})),
	"credentials for streams": func(r *clientRecipe) {
		r.add(amendCalls(func(ctx context.Context, opts []grpc.CallOption) (context.Context, []grpc.CallOption) {
			return ctx, append(slices.Clip(opts), grpc.PerRPCCredentials(bearer(r.token)))
		})[1])
	},
	"gzip":         dialOption(grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name))),
	"WaitForReady": dialOption(grpc.WithDefaultCallOptions(grpc.WaitForReady(true))),
	"pick_first":   dialOption(grpc.WithDisableServiceConfig()),
	"retry policy": dialOption(grpc.WithDisableServiceConfig(), grpc.WithDefaultServiceConfig(`{"methodConfig": [{"name": [{}], "retryPolicy":
		{"maxAttempts": 3, "initialBackoff": "0.01s", "maxBackoff": "0.1s", "backoffMultiplier": 2,
		"retryableStatusCodes": ["UNAVAILABLE"]}}]}`)),
	"WithDisableRetry": dialOption(grpc.WithDisableRetry()),
	"WithAuthority":    dialOption(grpc.WithAuthority("localhost")),
	"WithIdleTimeout":  dialOption(grpc.WithIdleTimeout(50 * time.Millisecond)),
	"message limits":   func(r *clientRecipe) { r.MaxCallSendMsgSize, r.MaxCallRecvMsgSize = 4<<10, 4<<10 },
	"MaxUnaryRetries":  func(r *clientRecipe) { r.MaxUnaryRetries = 1 },
	"DialTimeout":      func(r *clientRecipe) { r.DialTimeout = settingsTimeout },
	"keep-alives": func(r *clientRecipe) {
		r.DialKeepAliveTime, r.DialKeepAliveTimeout = 30*time.Second, 10*time.Second
		r.PermitWithoutStream = true
	},
	endsBeforeNew: func(*clientRecipe) {},
	endsAfterNew:  func(*clientRecipe) {},
}

// The test refers to these settings by name.
const (
	defaultCallCredentials = "credentials in a default call option"
	interceptorCredentials = "credentials from an interceptor"
	systemCAs              = "https with the system's CAs, then no scheme"
	endsBeforeNew          = "Context ends before New"
	endsAfterNew           = "Context ends after New"
)

// schemes creates the client with one scheme, and then sets endpoints with another.
func schemes(first, then string) setting {
	return func(r *clientRecipe) {
		r.later = withScheme(then, r.Endpoints)
		r.Endpoints = withScheme(first, r.Endpoints)
	}
}

func withScheme(scheme string, addresses []string) (endpoints []string) {
	for _, address := range addresses {
		endpoints = append(endpoints, scheme+address)
	}
	return endpoints
}

// bearer is a credentials.PerRPCCredentials that sends an etcd token.
type bearer string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{rpctypes.TokenFieldNameGRPC: string(b)}, nil
}

func (bearer) RequireTransportSecurity() bool { return true }

// amendCalls returns a unary and a stream interceptor that pass each call through amend.
func amendCalls(amend func(context.Context, []grpc.CallOption) (context.Context, []grpc.CallOption)) []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(func(
			ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			ctx, opts = amend(ctx, opts)
			return invoke(ctx, method, req, reply, cc, opts...)
		}),
		grpc.WithChainStreamInterceptor(func(
			ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			ctx, opts = amend(ctx, opts)
			return open(ctx, desc, cc, method, opts...)
		}),
	}
}

// downAddress is the address of a server that is down. callObserver.dial refuses it with errServerDown.
const downAddress = "down.invalid:2379"

var errServerDown = errors.New("the test's server is down")

// callObserver sees what an application's dialer and circuit breaker would see.
type callObserver struct {
	wrote chan struct{} // wrote is closed when the first connection has been used.
	once  sync.Once

	mu        sync.Mutex
	plainText int      // plainText counts the connections that did not begin with a TLS handshake.
	invented  []string // invented holds the failures that no server has caused.
}

func (o *callObserver) dial(ctx context.Context, address string) (net.Conn, error) {
	if address == downAddress {
		return nil, errServerDown
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return &observedConn{Conn: conn, observer: o}, nil
}

type observedConn struct {
	net.Conn
	observer *callObserver
	first    sync.Once
}

func (c *observedConn) Write(p []byte) (int, error) {
	const tlsHandshake = 22
	c.first.Do(func() {
		o := c.observer
		o.mu.Lock()
		defer o.mu.Unlock()
		if p[0] != tlsHandshake {
			o.plainText++
		}
		o.once.Do(func() { close(o.wrote) })
	})
	return c.Conn.Write(p)
}

func (o *callObserver) unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	var server peer.Peer
	err := invoke(ctx, method, req, reply, cc, append(slices.Clip(opts), grpc.Peer(&server))...)
	if server.Addr == nil {
		o.noteUnsent(ctx, method, err)
	}
	return err
}

func (o *callObserver) stream(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, cc, method, opts...)
	o.noteUnsent(ctx, method, err)
	return stream, err
}

// noteUnsent records the failure of a call that has reached no server, unless the server is down or
// the call's context has ended.
func (o *callObserver) noteUnsent(ctx context.Context, method string, err error) {
	if err != nil && ctx.Err() == nil && !strings.Contains(err.Error(), errServerDown.Error()) {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.invented = append(o.invented, fmt.Sprint(method, ": ", err))
	}
}

func (o *callObserver) seen() (plainText int, invented []string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.plainText, slices.Clone(o.invented)
}

// application creates its etcd clients with a list of settings.
type application struct {
	t        *testing.T
	settings []string
	observer *callObserver
	ctx      context.Context // ctx is the Config.Context of the clients.
	signal   context.CancelFunc
}

func newApplication(t *testing.T, settings []string) *application {
	a := &application{t: t, settings: settings, observer: &callObserver{wrote: make(chan struct{})}}
	a.ctx, a.signal = context.WithCancel(t.Context())
	return a
}

func (a *application) has(setting string) bool { return slices.Contains(a.settings, setting) }

// signalIf ends the clients' context if the application has the setting.
func (a *application) signalIf(setting string) {
	if a.has(setting) {
		a.signal()
	}
}

func (a *application) dial(r clientRecipe) *clientv3.Client {
	r.Endpoints = slices.Clone(r.Endpoints)
	r.Context = a.ctx
	r.add(grpc.WithContextDialer(a.observer.dial))
	r.add(grpc.WithChainUnaryInterceptor(a.observer.unary), grpc.WithChainStreamInterceptor(a.observer.stream))
	for _, name := range a.settings {
		for _, table := range []map[string]setting{serverSettings, loginSettings, schemeSettings, optionalSettings} {
			if apply, ok := table[name]; ok {
				apply(&r)
			}
		}
	}
	cli, err := clientv3.New(r.Config)
	require.NoError(a.t, err)
	a.t.Cleanup(func() { _ = cli.Close() })
	if r.later != nil {
		cli.SetEndpoints(r.later...)
	}
	return cli
}

// lead takes a key with a lease, as a leader does, and gives both up again.
func (a *application) lead(cli *clientv3.Client) {
	t, ctx := a.t, within(a.t, settingsTimeout)
	lease, err := cli.Grant(ctx, 60)
	require.NoError(t, err)
	key := fmt.Sprint("/leader/", lease.ID)
	won, err := cli.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", 0)).
		Then(clientv3.OpPut(key, "me", clientv3.WithLease(lease.ID))).Commit()
	require.NoError(t, err)
	require.True(t, won.Succeeded)
	_, err = cli.KeepAliveOnce(ctx, lease.ID)
	require.NoError(t, err)
	events := cli.Watch(ctx, key, clientv3.WithRev(won.Header.Revision))
	require.Len(t, (<-events).Events, 1)

	a.signalIf(endsAfterNew)
	_, err = cli.Revoke(ctx, lease.ID)
	require.NoError(t, err)
	require.Len(t, (<-events).Events, 1)
	left, err := cli.Get(ctx, key, clientv3.WithPrefix())
	require.NoError(t, err)
	require.Empty(t, left.Kvs)
}

func clientRecipeFor(t *testing.T, node *metaetcdtest.Node) clientRecipe {
	stranger, err := node.Certificate("stranger").ClientConfig()
	require.NoError(t, err)
	login, err := node.Client(t).Authenticate(within(t, waitTimeout), "metaetcd", "secret")
	require.NoError(t, err)
	return clientRecipe{
		Endpoints: node.Endpoints(), TLS: node.TLS(), Logger: zap.NewNop(),
		token: login.Token, stranger: stranger,
	}
}

func drawSettings(t *testing.T) (names []string) {
	for _, table := range []map[string]setting{serverSettings, loginSettings, schemeSettings} {
		names = append(names, seed.OneOf(seed.Rand(t), slices.Sorted(maps.Keys(table))...))
	}
	for _, name := range slices.Sorted(maps.Keys(optionalSettings)) {
		if seed.N(t, 4) == 0 {
			names = append(names, name)
		}
	}
	return names
}

// For any combination of clientv3's settings and gRPC's options, New works if a plain client does,
// or refuses the clients and names the cause. It uses TLS whenever the plain client does, and the
// application's interceptors see no failure that the cluster has not caused.
func TestNewWorksWhereverAPlainClientDoes(t *testing.T) {
	tier.Set(t, tier.CI)
	opts := []metaetcdtest.Option{
		metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithServers(3), metaetcdtest.WithCoordinatorServers(3),
	}
	cluster := newCluster(t, 1, opts...)
	require.NoError(t, cluster.Client(t).Close())
	plain := clientRecipeFor(t, metaetcdtest.Plain(t, opts...))
	coordinator, member := clientRecipeFor(t, cluster.Coordinator), clientRecipeFor(t, cluster.Members[0])

	// Each of these combinations once failed.
	draws := [][]string{
		{"one server", endsAfterNew},
		{"one server", "password", "WithUnaryInterceptor"},
		{"one server", systemCAs},
		{"three servers"},
		{"one server", defaultCallCredentials},
		{"one server", interceptorCredentials},
	}
	for range tier.Size(30, 400) {
		draws = append(draws, drawSettings(t))
	}
	for _, settings := range draws {
		t.Run(strings.Join(settings, ";"), func(t *testing.T) {
			control, app := newApplication(t, settings), newApplication(t, settings)
			plain := plain
			if control.has("password") {
				// A plain client logs in for each stream. Another server may not know the new token
				// yet, and then cancels the watch.
				plain.Endpoints = slices.Repeat(plain.Endpoints[:1], len(plain.Endpoints))
			}
			cli := control.dial(plain)
			cfg := metaetcd.Config{
				Coordinator: app.dial(coordinator),
				Members:     []metaetcd.Member{{Name: cluster.Members[0].Name(), Client: app.dial(member)}},
			}
			control.signalIf(endsBeforeNew)
			app.signalIf(endsBeforeNew)
			ctx, cancel := context.WithCancel(within(t, settingsTimeout))
			defer cancel()
			if app.has(systemCAs) {
				cli.ActiveConnection().Connect()
				<-control.observer.wrote
				go func() {
					select {
					case <-app.observer.wrote:
					case <-ctx.Done():
					}
					cancel()
				}()
			} else {
				control.lead(cli)
			}

			c, err := metaetcd.New(ctx, cfg)
			if err == nil {
				defer c.Close()
			}
			switch {
			case app.has(systemCAs):
				require.Error(t, err)
			case app.has(defaultCallCredentials), app.has(interceptorCredentials):
				require.ErrorIs(t, err, metaetcd.ErrConfig)
				require.ErrorContains(t, err, "grpc.WithPerRPCCredentials")
				require.NoError(t, ctx.Err())
			default:
				require.NoError(t, err)
				app.lead(c.NewEtcdClient())
				require.NoError(t, c.Health(ctx))
				_, invented := app.observer.seen()
				require.Empty(t, invented)
			}
			for _, a := range []*application{control, app} {
				plainText, _ := a.observer.seen()
				require.Zero(t, plainText, "connections without TLS")
			}
		})
	}
}
