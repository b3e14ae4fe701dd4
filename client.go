package metaetcd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/service"
)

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

	// The services that return etcd's exact errors.
	kvs     *service.KV
	watches *service.Watch
	leases  *service.Lease

	// The adapters for the methods of Client, whose errors name their cluster.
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
// foreign member, a different sharding or coordinator, a server that is too
// old, or a member behind `etcd grpc-proxy`. It also fails if the metrics cannot
// be registered. After an error there is nothing to close.
//
// Afterwards the client checks each new connection before it sends a request
// there. A member whose endpoints all lead to other etcds is unavailable until
// one is right again; its [*MemberError] wraps [ErrForeignMember],
// [ErrSwappedMember] or [ErrLostMember]. If the coordinator is replaced,
// requests fail with a [*WrongCoordinatorError] or a [*ForeignCoordinatorError].
// A member that was unavailable during New stops the client with a
// [*TopologyError] if it turns out not to match in any other way.
func New(ctx context.Context, cfg Config) (*Client, error) {
	if err := cfg.withDefaults(); err != nil {
		return nil, err
	}
	state := engine.NewGauges()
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
	state.Observe(p)
	cfg.AutoCompaction.start(p)    //nolint:contextcheck // it outlives the call
	return newClient(p, &cfg), nil //nolint:contextcheck // its adapters outlive the call
}

// newClient wraps a running process in etcd's interfaces.
func newClient(p *engine.Process, cfg *Config) *Client {
	exact, named := serviceErrors{}, serviceErrors{nameClusters: true}
	kvs := &service.KV{Process: p, Errors: named, MaxTxnOps: cfg.MaxTxnOps}
	watches, leases := &service.Watch{Process: p, Errors: named}, &service.Lease{Process: p, Errors: named}
	// clientv3's watcher and lessor log through their client.
	carrier := clientv3.NewCtxClient(context.Background(), clientv3.WithZapLogger(cfg.Logger))
	return &Client{
		KV:         clientv3.NewKVFromKVClient(bridge.KVClient(kvs), carrier),
		authHandle: authstore.NewHandle(p.NewAuthStore()),
		process:    p,
		kvs:        &service.KV{Process: p, Errors: exact, MaxTxnOps: cfg.MaxTxnOps},
		watches:    &service.Watch{Process: p, Errors: exact},
		leases:     &service.Lease{Process: p, Errors: exact},
		watcher: watches.NewWatcher(func(s pb.WatchServer) clientv3.Watcher {
			return clientv3.NewWatchFromWatchClient(bridge.WatchClient(s), carrier)
		}),
		lessor: clientv3.NewLeaseFromLeaseClient(bridge.LeaseClient(leases), carrier, firstKeepAliveTimeout),
	}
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
	cli.Watcher = c.watches.NewWatcher(func(s pb.WatchServer) clientv3.Watcher {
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
//   - A member's address leads to another etcd, or to an empty one: a
//     [*MemberError] that names the endpoint and what is there.
//   - A member has been rolled back since New. This is reported until the
//     client is closed.
//   - A member holds a key that metaetcd did not write: a [*ForeignKeyError].
//     Each call checks the next 1,000 keys of each member.
//   - The warnings [ErrOutdatedServer] and [ErrWrongEndpoint], reported only if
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

// Put stores a value at a key, and returns once the write has committed on the
// key's member. The revision in the response is the key's new ModRevision.
//
// It accepts the options of [clientv3.OpPut]. It fails with [ErrReservedKey] or
// with etcd's errors, including rpctypes.ErrEmptyKey, ErrKeyNotFound (with
// WithIgnoreValue), ErrLeaseNotFound, ErrRequestTooLarge, and ErrNoSpace if the
// key's member is full.
//
// If ctx ends or the client is closed before Put returns, the write may still
// commit. See [ErrUnknownOutcome].
func (c *Client) Put(ctx context.Context, key, val string, opts ...clientv3.OpOption) (*clientv3.PutResponse, error) {
	return c.KV.Put(ctx, key, val, opts...)
}

// Get reads a key or, with [clientv3.WithRange], WithPrefix or WithFromKey, a
// range of keys across all members. All keys are read at one revision: the one
// in the response header, or the one given with [clientv3.WithRev].
//
// Get is linearizable: it reflects every write that was acknowledged before the
// call. With [clientv3.WithSerializable] it skips the coordinator and reflects
// the writes that this process knows of; see [Client.ClosedRevision].
//
// Limits, sorting, filters and errors are as in etcd, including
// rpctypes.ErrCompacted and ErrFutureRev.
func (c *Client) Get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return c.KV.Get(ctx, key, opts...)
}

// GetStream is like Get, but delivers the result in chunks, all read at one
// revision. Keys arrive in order, and the last chunk carries the header, More
// and Count.
//
// Like etcd, it rejects revision filters and any order other than by key. If
// the revision is compacted during the stream, the stream ends with
// rpctypes.ErrCompacted.
func (c *Client) GetStream(ctx context.Context, key string, opts ...clientv3.OpOption) (clientv3.GetStreamChan, error) {
	return c.KV.GetStream(ctx, key, opts...)
}

// Delete deletes a key or, with [clientv3.WithRange], WithPrefix or
// WithFromKey, a range of keys across all members, at one revision. A delete
// that matches no key uses no revision.
//
// Options and errors are as in etcd. See [Client.Put] for what happens if ctx
// ends.
func (c *Client) Delete(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.DeleteResponse, error) {
	return c.KV.Delete(ctx, key, opts...)
}

// Txn begins a transaction. Its compares, reads and writes may involve any
// members, and it takes effect atomically, at one revision. Config.MaxTxnOps
// limits its operations, by default to 128 as in etcd.
//
// If all compares and writes are on one member, the transaction costs the same
// as a Put. Otherwise it locks the slots of its keys; see
// docs/architecture/transactions.md.
//
// Errors are as in etcd. See [Client.Put] for what happens if ctx ends.
func (c *Client) Txn(ctx context.Context) clientv3.Txn { return c.KV.Txn(ctx) }

// Do runs a Get, Put, Delete or Txn operation like the method of that name.
func (c *Client) Do(ctx context.Context, op clientv3.Op) (clientv3.OpResponse, error) {
	return c.KV.Do(ctx, op)
}

// Compact discards the history before rev on all members. Afterwards, reads and
// watches at older revisions fail with rpctypes.ErrCompacted in every process.
// Compact itself fails with ErrCompacted if rev is already compacted, and with
// ErrFutureRev if rev is in the future. Some process must call Compact
// regularly, or set Config.AutoCompaction.
//
// Compact waits for all members. If ctx ends before a member responds, the next
// compaction discards that member's history. With
// [clientv3.WithCompactPhysical], Compact also waits until the space is free.
func (c *Client) Compact(
	ctx context.Context, rev int64, opts ...clientv3.CompactOption,
) (*clientv3.CompactResponse, error) {
	return c.KV.Compact(ctx, rev, opts...)
}

// Watch watches a key or, with [clientv3.WithRange], WithPrefix or WithFromKey,
// a range of keys across all members. It starts now, or at the past or future
// revision given with [clientv3.WithRev]. Each event is delivered once, in
// revision order. The events of one revision arrive in one response, unless
// [clientv3.WithFragment] allows them to be split.
//
// The caller must drain the channel. It is closed when ctx ends, when the
// client is closed, or when the watch is canceled, in which case Err of the
// last response gives the reason. After rpctypes.ErrCompacted, which also
// occurs if a compaction overtakes this process, list again and watch from
// there.
//
// With [clientv3.WithRequireLeader], the watch ends with rpctypes.ErrNoLeader
// once a member of its range has been unavailable for five seconds.
//
// Options are as in etcd. Config.ProgressInterval sets the interval of progress
// notifications.
func (c *Client) Watch(ctx context.Context, key string, opts ...clientv3.OpOption) clientv3.WatchChan {
	return c.watcher.Watch(ctx, key, opts...)
}

// RequestProgress requests a progress notification for the watches that were
// started with ctx, or with a context that has the same outgoing metadata, as
// in clientv3. The notification is a response without events. All events up to
// the revision in its header have been delivered.
func (c *Client) RequestProgress(ctx context.Context) error { return c.watcher.RequestProgress(ctx) }

// firstKeepAliveTimeout limits the wait for the first keep-alive response of a
// lease. clientv3 replaces this value with its default of 5 seconds.
const firstKeepAliveTimeout = time.Second

// Grant creates a lease that expires unless it is renewed within ttl seconds.
// The response has the granted TTL, which is longer than ttl if ttl is below
// etcd's minimum.
//
// Grant needs the coordinator and one member. Errors are as in etcd, including
// rpctypes.ErrLeaseTTLTooLarge.
func (c *Client) Grant(ctx context.Context, ttl int64) (*clientv3.LeaseGrantResponse, error) {
	return c.lessor.Grant(ctx, ttl)
}

// Revoke revokes a lease, and returns once its keys are deleted on all members.
// The keys are deleted at one revision, which the response carries. If the
// lease has more than 4,096 keys (fewer with a low Config.MemberTxnOps), they
// are deleted at several revisions, and the response carries the last.
//
// Revoke needs the coordinator and every member. It fails with
// rpctypes.ErrLeaseNotFound if the lease does not exist.
func (c *Client) Revoke(ctx context.Context, id clientv3.LeaseID) (*clientv3.LeaseRevokeResponse, error) {
	return c.lessor.Revoke(ctx, id)
}

// TimeToLive returns the remaining and the granted TTL of a lease, in seconds.
// For a live lease, this needs only the coordinator. If the lease does not
// exist, the remaining TTL is -1. That answer needs every member, because a
// lease has ended only once its keys are gone.
//
// With [clientv3.WithAttachedKeys], the response also lists the lease's keys in
// sorted order. That needs every member.
func (c *Client) TimeToLive(
	ctx context.Context, id clientv3.LeaseID, opts ...clientv3.LeaseOption,
) (*clientv3.LeaseTimeToLiveResponse, error) {
	return c.lessor.TimeToLive(ctx, id, opts...)
}

// Leases returns all leases, ordered by expiry. It needs only the coordinator.
func (c *Client) Leases(ctx context.Context) (*clientv3.LeaseLeasesResponse, error) {
	return c.lessor.Leases(ctx)
}

// KeepAlive renews a lease until ctx ends or the client is closed. The caller
// must drain the channel; responses are dropped while it is full.
//
// The channel is closed when ctx ends, the client is closed or the lease ends.
// It is also closed if no response arrives within the TTL, or within 5 seconds
// for the first one. The lease may then have expired.
//
// Renewals need only the coordinator, and are retried while it is unavailable.
// If the coordinator loses its data, the lease continues with its full TTL.
func (c *Client) KeepAlive(ctx context.Context, id clientv3.LeaseID) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	return c.lessor.KeepAlive(ctx, id)
}

// KeepAliveOnce renews a lease once. It fails with rpctypes.ErrLeaseNotFound if
// the lease has ended, and with a cluster's error if that cluster rejects the
// renewal. It waits while a cluster that it needs is unavailable.
func (c *Client) KeepAliveOnce(ctx context.Context, id clientv3.LeaseID) (*clientv3.LeaseKeepAliveResponse, error) {
	resp, err := c.lessor.KeepAliveOnce(ctx, id)
	// If the client stops before clientv3 has sent the request, clientv3 returns
	// the bare end of the stream and never reads the reason.
	if errors.Is(err, io.EOF) && c.process.Err() != nil {
		err = grpcError(c.process.Err())
	}
	return resp, err
}

// Revision returns the current revision. It covers every write that any process
// acknowledged before the call, and can be read at once. Like a linearizable
// Get, Revision reads the clock and waits for that revision to close.
func (c *Client) Revision(ctx context.Context) (rev int64, err error) {
	err = c.process.Route(ctx, func(ctx context.Context, e *engine.Engine) (err error) {
		rev, err = e.Reads.Revision(ctx)
		return err
	})
	return rev, publicError(err)
}

// ClosedRevision returns the revision up to which this process knows the
// outcome of every write. It sends no request, and its result never decreases.
//
// The result may be below a revision that the client has already returned, such
// as that of a write it has just acknowledged. Serializable reads are served at
// or above the higher of the two.
func (c *Client) ClosedRevision() int64 { return c.process.Closed() }
