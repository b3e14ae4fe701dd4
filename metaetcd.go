package metaetcd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.opentelemetry.io/otel/trace"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/tracing"
)

// Config configures a [Client]. Coordinator and Members are required; all other
// fields have defaults.
type Config struct {
	// Coordinator is an etcd client for the cluster that allocates revisions.
	// Only metaetcd may use that cluster. All of its data can be rebuilt, so it
	// may run on tmpfs. metaetcd never closes the client.
	Coordinator *clientv3.Client
	// Members lists all clusters that store keys. They are identified by name;
	// their order does not matter.
	Members []Member
	// Placement puts parts of the keyspace on chosen members. Rules may nest,
	// and the innermost one places a key. Their order does not matter.
	Placement []Rule
	// Sharding places the keys that no rule covers. By default, each key is
	// placed by its whole name.
	//
	// Placement and Sharding are recorded when the meta cluster is created. A
	// client that sets neither adopts what is recorded; any other must match.
	// After [Client.Reshard], the members and placement of any earlier layout are
	// accepted too, and the client uses the current ones.
	Sharding Sharding
	// Dial returns a client for a member that Members lacks because it has been
	// added since. Without it, a move that adds members waits for this process,
	// and New fails with [ErrMissingMember] afterwards. Dial is called again after
	// an error, and should not wait for the member. metaetcd closes the clients.
	Dial func(ctx context.Context, m MemberInfo) (*clientv3.Client, error)

	// Logger receives the start and end of each outage, changes in ownership of
	// the clock, and the error that stops the client. Values are never logged,
	// and keys only with Canary. The default is no logging.
	Logger *zap.Logger
	// Metrics is where the client registers its collectors until it is closed.
	// All clients use the same names, prefixed with metaetcd_, so two clients
	// in one program need separate registerers; see
	// prometheus.WrapRegistererWith. The default is no metrics.
	Metrics prometheus.Registerer
	// Tracing provides OpenTelemetry spans. Each KV and Lease request gets a
	// span in its caller's trace, with child spans for the etcd requests that
	// it waits for. An etcd request that serves several callers is a child of
	// the first and is linked to the others. Spans contain no keys or values.
	//
	// The clients in Coordinator and Members propagate the trace to the servers
	// if they have an interceptor for that, such as otelgrpc's.
	//
	// The default is no tracing. Such interceptors then see the callers' own
	// spans.
	Tracing trace.TracerProvider

	// AutoCompaction makes the client compact old history. The default is not
	// to, as in etcd.
	AutoCompaction AutoCompaction
	// MaxTxnOps limits the compares of a caller's transaction, and the
	// operations in each of its branches, like etcd's --max-txn-ops. It may
	// exceed MemberTxnOps, and may differ between processes. A transaction that
	// does not fit into a plain request to a member takes locks. The default is
	// 128, as in etcd.
	MaxTxnOps int

	// MemberTxnOps limits the operations in one request to a member. If a
	// member's --max-txn-ops is lower, New finds that limit and uses it instead.
	// The default is 128, as in etcd, and the minimum is 20.
	//
	// With 20, a transaction may need about 250 operations on one member,
	// counting those on leases and locks, and a lease with more than 85 keys is
	// revoked over several revisions. With 40, these limits are 19,000
	// operations and 4,096 keys. A larger transaction fails with
	// rpctypes.ErrTooManyOps.
	MemberTxnOps int
	// MemberTimeout is how long the client waits for a member's response to a
	// write before it determines the outcome from the member's log. It never
	// causes a request to fail. The default is 2 seconds.
	MemberTimeout time.Duration
	// AwayTimeout is how long reads and watches wait for an unavailable member.
	// Once a member has been unavailable for that long, those that need it
	// fail, and new ones fail at once until it recovers. The error is a
	// [*MemberError] that wraps rpctypes.ErrNoLeader. Through [Client.Install]
	// it is ErrNoLeader itself, as from an etcd without a leader.
	//
	// Writes and transactions keep waiting. So do watches served through
	// [Client.Register], because gRPC clients could not tell why one of several
	// watches on a stream has ended.
	//
	// The default is 0: requests wait until their context ends. Those with
	// [clientv3.WithRequireLeader] fail after five seconds in any case.
	AwayTimeout time.Duration
	// CacheEntries is the number of keys whose metadata is cached, so that
	// writing them needs no prior read. The default is 65,536. Larger values
	// than 16,777,216 have no further effect.
	CacheEntries int
	// LogBytes is the approximate memory limit for recent events. They serve
	// lagging watchers and reads at recent revisions; older data is read from
	// the members.
	//
	// While a member is unavailable, the events of the other members wait in
	// additional memory of up to twice this size. Events that do not fit are
	// read again after the member recovers.
	//
	// The default is 64 MiB.
	LogBytes int64
	// ProgressInterval is how long a watch with clientv3.WithProgressNotify is
	// idle before it gets a progress notification. The default is 10 minutes,
	// as in etcd.
	ProgressInterval time.Duration
	// Canary makes the members verify the process's cached key state even while
	// it is the single writer, when it would otherwise trust its cache. A
	// mismatch should never occur. If one does, the client retries the write on
	// the actual state, increments metaetcd_canary_refusals_total and logs an
	// error with the key.
	//
	// Canary reduces throughput. It is meant for tests and for trying out a new
	// version. The default is false.
	Canary bool
}

// engine converts cfg to the engine's configuration.
func (cfg *Config) engine(counters *engine.Metrics) engine.Config {
	e := engine.Config{
		Coordinator: cfg.Coordinator, Register: true,
		Slots: cfg.Sharding.Slots, Policy: keyspace.Policy{Segments: cfg.Sharding.Segments, Separator: cfg.Sharding.Separator}, Rules: rules(cfg.Placement),
		MaxTxnOps: cfg.MemberTxnOps, Timeout: cfg.MemberTimeout, AwayTimeout: cfg.AwayTimeout, CacheEntries: cfg.CacheEntries, LogBytes: cfg.LogBytes,
		ProgressInterval: cfg.ProgressInterval, Canary: cfg.Canary, Logger: cfg.Logger, Metrics: counters, Tracer: tracing.New(cfg.Tracing),
	}
	if cfg.Dial != nil {
		dial := cfg.Dial
		e.Dial = func(ctx context.Context, name string, endpoints []string) (*clientv3.Client, error) {
			return dial(ctx, MemberInfo{Name: name, Endpoints: slices.Clone(endpoints)})
		}
	}
	for _, m := range cfg.Members {
		e.Members = append(e.Members, engine.Member{Name: m.Name, Client: m.Client})
	}
	return e
}

// withDefaults fills in unset fields and rejects invalid ones. topology.Open
// validates the members' names, Placement and Sharding.
func (cfg *Config) withDefaults() error {
	if cfg.Coordinator == nil {
		return invalid("Config.Coordinator is missing")
	}
	for _, m := range cfg.Members {
		if m.Client == nil {
			return invalid("member %q has no client", m.Name)
		}
	}
	if cfg.Logger == nil {
		cfg.Logger = zap.NewNop()
	}
	if ops := cfg.MemberTxnOps; 0 < ops && ops < topology.MinTxnOps {
		return invalid("Config.MemberTxnOps is %d, but the minimum is %d", ops, topology.MinTxnOps)
	}
	return errors.Join(
		cfg.AutoCompaction.validate(),
		orDefault("MaxTxnOps", &cfg.MaxTxnOps, translate.MaxTxnOps),
		orDefault("MemberTxnOps", &cfg.MemberTxnOps, translate.MaxTxnOps),
		orDefault("MemberTimeout", &cfg.MemberTimeout, 2*time.Second),
		orDefault("AwayTimeout", &cfg.AwayTimeout, 0),
		orDefault("CacheEntries", &cfg.CacheEntries, 1<<16),
		orDefault("LogBytes", &cfg.LogBytes, 64<<20),
		orDefault("ProgressInterval", &cfg.ProgressInterval, 10*time.Minute),
	)
}

// orDefault sets a zero field to its default, and rejects a negative one.
func orDefault[N int | int64 | time.Duration](name string, field *N, otherwise N) error {
	switch {
	case *field == 0:
		*field = otherwise
	case *field < 0:
		return invalid("Config.%s is negative: %v", name, *field)
	}
	return nil
}

// invalid returns a TopologyError of kind ErrConfig.
func invalid(format string, args ...any) error {
	return &TopologyError{Kind: ErrConfig, Got: fmt.Sprintf(format, args...)}
}

// Client is a client of a meta cluster. It implements the KV, Watcher and Lease
// interfaces of clientv3, and is safe for concurrent use.
//
// A request that needs an unavailable cluster waits until its context ends or
// the client is closed. Errors are those of package rpctypes, as with clientv3,
// plus those listed in the package documentation.
type Client struct {
	// KV is the client's KV interface, for code that takes or wraps one. Put,
	// Get and the other KV methods of Client call it, so a wrapper assigned
	// before the client is used applies to them too.
	clientv3.KV

	authHandle

	process *engine.Process

	// The gRPC services, and the clientv3 adapters for them.
	kvs     *kvServer
	watches *watchServer
	leases  *leaseServer
	watcher clientv3.Watcher
	lessor  clientv3.Lease
}

// authHandle lets the command reach the users and roles. The alias keeps the
// embedded field unexported.
type authHandle = authstore.Handle

// New opens a meta cluster, or creates it if its clusters are empty, and
// returns once the client is ready. Several processes may create the same meta
// cluster concurrently. ctx applies only to New; the client lives until
// [Client.Close].
//
// New needs the coordinator and, to create a meta cluster, every member. It
// waits for them until ctx ends, and the error then names the unavailable
// cluster. An existing meta cluster is opened even if some members do not
// respond within a few seconds. Requests that need those members wait, and all
// others are served.
//
// New checks everything before it writes anything. It fails at once with a
// [*TopologyError] for an invalid Config, a missing, swapped, renamed or
// foreign member, a different sharding or coordinator, or a server that is too
// old. It also fails if the metrics cannot be registered. After an error there
// is nothing to close.
//
// A member that was unavailable is checked as soon as it responds. If it does
// not match, the client stops with a [*TopologyError]. If the coordinator is
// replaced later, requests fail with a [*WrongCoordinatorError] or a
// [*ForeignCoordinatorError].
func New(ctx context.Context, cfg Config) (*Client, error) {
	if err := cfg.withDefaults(); err != nil {
		return nil, err
	}
	state := newStateCollector()
	counters, err := engine.NewMetrics(cfg.Metrics, state)
	if err != nil {
		return nil, err
	}
	p, err := engine.Open(ctx, cfg.engine(counters))
	if err != nil {
		err = publicError(err)
		if ended := ctx.Err(); ended != nil && !errors.Is(err, ended) {
			// a gRPC status does not unwrap to the context's error
			err = fmt.Errorf("%w (%w)", err, ended)
		}
		return nil, err
	}
	state.p.Store(p)
	cfg.AutoCompaction.start(p)    //nolint:contextcheck // it outlives the call
	return newClient(p, &cfg), nil //nolint:contextcheck // its adapters outlive the call
}

// newClient wraps a running process in etcd's interfaces.
func newClient(p *engine.Process, cfg *Config) *Client {
	cli := &Client{process: p, kvs: &kvServer{p: p, maxTxnOps: cfg.MaxTxnOps}, watches: &watchServer{p: p}, leases: &leaseServer{p: p}}
	cli.authHandle = authstore.NewHandle(p.NewAuthStore())
	// clientv3's watcher and lessor log through their client.
	carrier := clientv3.NewCtxClient(context.Background(), clientv3.WithZapLogger(cfg.Logger))
	cli.KV = clientv3.NewKVFromKVClient(bridge.KVClient(&kvServer{p: p, maxTxnOps: cfg.MaxTxnOps, nameClusters: true}), carrier)
	cli.watcher = newWatcher(p, true, func(s pb.WatchServer) clientv3.Watcher {
		return clientv3.NewWatchFromWatchClient(bridge.WatchClient(s), carrier)
	})
	cli.lessor = clientv3.NewLeaseFromLeaseClient(bridge.LeaseClient(&leaseServer{p: p, nameClusters: true}), carrier, firstKeepAliveTimeout)
	return cli
}

// Install replaces the KV, Watcher and Lease of cli with those of the meta
// cluster, for code that takes a *clientv3.Client. Other methods of cli, such
// as Status and MemberList, still go to its own endpoints. Call Install before
// cli is used, because it sets the fields without locking.
//
// The installed interfaces stop working when c is closed, or when cli is
// closed, in which case they fail like a closed connection. Closing cli closes
// neither c nor other clients. Errors are etcd's own and do not name a cluster,
// because code written for etcd compares them with ==.
func (c *Client) Install(cli *clientv3.Client) {
	lifecycle := c.process.LifecycleOf(cli)
	cli.KV = clientv3.NewKVFromKVClient(lifecycle.KVClient(c.kvs), cli)
	cli.Watcher = newWatcher(c.process, false, func(s pb.WatchServer) clientv3.Watcher {
		return clientv3.NewWatchFromWatchClient(lifecycle.WatchClient(s), cli)
	})
	cli.Lease = clientv3.NewLeaseFromLeaseClient(lifecycle.LeaseClient(c.leases), cli, firstKeepAliveTimeout)
}

// Register registers the meta cluster's KV, Watch and Lease services with a
// gRPC server, for clients in other processes and languages. Errors are etcd's
// own, as with [Client.Install]. Call Register before the server starts, and
// close c after it has stopped. The services check no users or roles.
func (c *Client) Register(s grpc.ServiceRegistrar) {
	pb.RegisterKVServer(s, c.kvs)
	pb.RegisterWatchServer(s, c.watches)
	pb.RegisterLeaseServer(s, c.leases)
}

// Health checks all clusters and returns nil if they are healthy. Otherwise it
// joins the problems that it found, each naming its cluster:
//
//   - A cluster does not respond before ctx ends: a [*MemberError]. Give ctx a
//     deadline.
//   - A cluster has an alarm: a [*MemberError] that wraps rpctypes.ErrNoSpace
//     or rpctypes.ErrCorrupt. The etcd user needs permission to read alarms.
//   - A member has lost data or has been rolled back since New. This is
//     reported until the client is closed.
//   - A member holds a key that metaetcd did not write: a [*ForeignKeyError].
//     Each call checks the next 1,000 keys of each member.
//   - A server runs an outdated etcd: [ErrOutdatedServer], reported only if
//     there is no other problem.
//
// Call it at most every few seconds.
func (c *Client) Health(ctx context.Context) error {
	return publicError(c.process.Route(ctx, func(ctx context.Context, e *engine.Engine) error { return e.Health(ctx) }))
}

// Close stops the client. It cancels watches, stops renewing leases, and fails
// waiting requests with [ErrClosed]. It waits about a second for writes in
// flight; those whose outcome is still unknown then fail with
// [ErrUnknownOutcome].
//
// When Close returns, the client's goroutines have exited and its metrics are
// unregistered. The etcd clients in its Config stay open. Close may be called
// more than once.
func (c *Client) Close() error {
	err := errors.Join(c.watcher.Close(), c.lessor.Close())
	c.process.Close()
	return err
}

var (
	_ clientv3.KV      = (*Client)(nil)
	_ clientv3.Watcher = (*Client)(nil)
	_ clientv3.Lease   = (*Client)(nil)
)
