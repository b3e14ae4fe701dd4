package engine

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/crosstxn"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/kv/write"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/tracing"
)

// Engine holds the components of one process of a meta cluster. It is safe for
// concurrent use. Its fields do not change after Open returns.
type Engine struct {
	cfg Config
	id  topology.Info
	// unchecked has a channel for each member that was unavailable during Open.
	// It is closed once the member has been checked.
	unchecked map[int]chan struct{}
	ring      *keyspace.Ring
	clients   map[string]*clientv3.Client // by member name
	servers   map[string]*wire.Servers    // by member name or coordinatorName
	inDoubt   *mergedlog.InDoubtWrites
	commit    *commit.Pipeline
	cache     *member.StateCache
	cross     *crosstxn.Runner
	feedCfg   feed.Config

	Stopper *syncutil.Stopper
	Members []*member.Member // sorted by name
	Metrics *Metrics
	Tracer  *tracing.Tracer // nil without tracing
	Clock   *clock.Clock
	Leases  *lease.Lessor
	Feeds   *feed.Current
	Reads   *read.Reader
	Writes  *write.Writer

	maxTxnOps int
	timeout   time.Duration
	logger    *zap.Logger

	closing        sync.Once
	outdatedLogged sync.Map // set of outdatedServer

	pendingCompacted atomic.Int64 // see raiseKeeperLater
}

// coordinatorName is the coordinator's key in maps by member name.
const coordinatorName = ""

// Config is the validated configuration of a process, with defaults filled in.
// The engine never closes the clients.
type Config struct {
	Coordinator *clientv3.Client
	Members     []Member
	Slots       int // in the whole meta cluster
	Policy      keyspace.Policy
	Rules       []keyspace.Rule

	MaxTxnOps        int           // upper bound; see topologyWithTxnOps
	Timeout          time.Duration // for one request to a member
	AwayTimeout      time.Duration // see WithRangeTimeout; 0 means none
	CacheEntries     int           // size of the state cache, in keys
	LogBytes         int64         // approximate memory for recent events
	ProgressInterval time.Duration // between a watch's progress notifications
	Canary           bool          // see Engine.canary
	Logger           *zap.Logger
	// Metrics is already registered. The engine unregisters it on Close, or if
	// Open fails.
	Metrics *Metrics
	Tracer  *tracing.Tracer

	// SentinelWatcher opens the watcher for the lease sentinels on the
	// coordinator; see lease.Config.Watch. If it is nil, the coordinator's
	// client is used.
	SentinelWatcher func() clientv3.Watcher
}

// Member is a member's name and client.
type Member struct {
	Name   string
	Client *clientv3.Client
}

// Open starts a process, and creates the meta cluster if it is new. It returns
// once the process can serve. After an error, nothing is left running. Each
// step depends on the earlier ones:
//
//  1. Check the topology, which names the members, before writing anything.
//  2. Create the components. From here on, the process fails if a member that
//     was unavailable turns out not to match.
//  3. Open the clock, whose epoch every component needs. This may rebuild the
//     clock and the leases.
//  4. Open the first feed. It resolves the unfinished work of earlier
//     processes, and closes every revision up to the clock's current one.
//  5. Start reaping leases, which uses the read and write paths, and
//     supervising the feed.
func Open(ctx context.Context, cfg Config) (_ *Engine, err error) {
	e := &Engine{
		unchecked: map[int]chan struct{}{}, cfg: cfg, Stopper: syncutil.NewStopper(context.Background()), Metrics: cfg.Metrics, Tracer: cfg.Tracer, //nolint:contextcheck // the process outlives the call
		maxTxnOps: cfg.MaxTxnOps, timeout: cfg.Timeout, logger: cfg.Logger,
	}
	defer func() {
		if err != nil {
			e.Close()
		}
	}()
	if err := e.openTopology(ctx); err != nil {
		return nil, err
	}
	e.wire()          //nolint:contextcheck // the components outlive the call
	e.checkVersions() //nolint:contextcheck // it continues after Open
	e.checkMissing()  //nolint:contextcheck // it continues after Open
	ctx, done := syncutil.Until(ctx, e.Stopper.Context())
	defer func() { err = done(err) }()
	if err := e.Clock.Open(ctx); err != nil {
		return nil, err
	}
	f, err := e.openFirst(ctx)
	if err != nil {
		return nil, err
	}
	e.Feeds.Set(f)
	e.Leases.Run()
	e.Stopper.Spawn(func() { e.supervise(f) }) //nolint:contextcheck // the process outlives the call
	return e, nil
}

// wire creates the components. Some refer to later ones, but use them only once
// the clock is open.
func (e *Engine) wire() {
	e.Feeds = feed.NewCurrent(e.Stopper, feed.Identity{
		ClusterID: e.id.ClusterID, MemberID: rand.Uint64() | 1, Epoch: func() int64 { return e.Clock.Epoch() },
	})
	e.cache = member.NewStateCache(e.cfg.CacheEntries)
	// The clock hedges slow allocations itself, so it does not need hung-server
	// detection.
	e.Clock = clock.New(e.clockConfig(e.Tracer.KV(e.servers[coordinatorName].PlainKV(), tracing.Coordinator)))
	e.Leases = lease.New(e.leaseConfig())
	e.commit = commit.New(e.commitConfig())
	// Once the process has stopped, limit the wait for the outcomes of writes.
	context.AfterFunc(e.Stopper.Context(), func() { time.AfterFunc(2*member.CloseTimeout, e.commit.CancelWaits) })
	e.Reads = read.New(read.Config{
		Stopper: e.Stopper, Feeds: e.Feeds, Members: e.Members, CompactedOn: e.compactionMember(), Ring: e.ring, Clock: e.Clock, Commit: e.commit, Leases: e.Leases, Cache: e.cache,
		CacheEntries: e.cfg.CacheEntries, MaxTxnOps: e.maxTxnOps,
	})
	e.cross = crosstxn.New(crosstxn.Config{
		Stopper: e.Stopper, Feeds: e.Feeds, Reads: e.Reads, Members: e.Members, Ring: e.ring, Clock: e.Clock, Commit: e.commit, InDoubt: e.inDoubt, Cache: e.cache,
		MaxTxnOps: e.maxTxnOps, Timeout: e.timeout, Logger: e.logger,
		OnRangeDelete: func(stamp int64) { e.Writes.DropLeaseEntriesAsync(stamp) },
		OnDecided:     e.Metrics.CrossMemberTxns.Inc, OnLockWait: e.Metrics.LockWaits.Inc,
		OnRollForward: e.Metrics.RollForwards.Inc, OnAbort: e.Metrics.Aborts.Inc,
	})
	e.Writes = write.New(write.Config{
		Stopper: e.Stopper, Feeds: e.Feeds, Reads: e.Reads, Cross: e.cross, Members: e.Members, Ring: e.ring, Commit: e.commit, Cache: e.cache, Leases: e.Leases,
		MaxTxnOps: e.maxTxnOps, Timeout: e.timeout, Logger: e.logger,
		OnReapedKeys: func(n int64) { e.Metrics.ReapedKeys.Add(float64(n)) },
	})
	e.feedCfg = feed.Config{
		Stopper: e.Stopper, Feeds: e.Feeds, Members: e.Members, CompactedOn: e.compactionMember(), Ring: e.ring, Clock: e.Clock, Leases: e.Leases, Cache: e.cache, InDoubt: e.inDoubt,
		MaxTxnOps: e.maxTxnOps, Timeout: e.timeout, LogBytes: e.cfg.LogBytes, ProgressInterval: e.cfg.ProgressInterval, Logger: e.logger,
		Holds: e.commit.Holds, OnFence: e.Metrics.Fences.Inc, FinishDecided: e.cross.FinishDecided, Resolver: e.cross.NewResolver,
	}
}

// Watch serves one stream of the Watch service from the current feed, waiting
// for one if necessary. It returns when the stream or the feed ends.
func (e *Engine) Watch(stream pb.Watch_WatchServer) error {
	f, err := e.Feeds.Wait(stream.Context())
	if err != nil {
		return err
	}
	return f.Watch(stream)
}

// RequestError returns the reason that the process stopped if that caused err,
// and otherwise err.
func (e *Engine) RequestError(ctx context.Context, err error) error {
	if err == nil || ctx.Err() != nil || !e.Stopper.Stopped() || errors.Is(err, commit.ErrUnknown) {
		return err
	}
	switch status.Code(err) {
	case codes.Canceled, codes.Unavailable, codes.Unknown, codes.DeadlineExceeded:
		return e.Stopper.Cause()
	}
	if errors.Is(err, context.Canceled) {
		return e.Stopper.Cause()
	}
	return err
}

// topology creates or checks the topology.
func (e *Engine) topology(ctx context.Context) (topology.Info, error) {
	var ms []topology.Member
	for _, m := range e.cfg.Members {
		ms = append(ms, topology.Member{Name: m.Name, KV: e.servers[m.Name].PlainKV(), Version: e.servers[m.Name].Version})
	}
	coordinator := e.servers[coordinatorName]
	return topology.Open(ctx, coordinator.PlainKV(), ms, topology.Spec{
		Slots: e.cfg.Slots, Policy: e.cfg.Policy, Rules: e.cfg.Rules, MaxTxnOps: e.maxTxnOps, CoordinatorVersion: coordinator.Version, AllowMissing: true,
	})
}

func (e *Engine) openTopology(ctx context.Context) error {
	e.clients, e.servers = map[string]*clientv3.Client{}, map[string]*wire.Servers{}
	for _, m := range e.cfg.Members {
		e.clients[m.Name], e.servers[m.Name] = m.Client, wire.NewServers(e.Stopper, m.Client)
	}
	e.servers[coordinatorName] = wire.NewServers(e.Stopper, e.cfg.Coordinator)
	var err error
	if e.id, err = e.topologyWithTxnOps(ctx); err != nil {
		return err
	}
	e.ring = e.id.Ring
	e.Metrics.Names = e.ring.Names()
	for _, i := range e.id.Missing {
		e.unchecked[i] = make(chan struct{})
	}
	e.inDoubt = mergedlog.NewInDoubtWrites(len(e.ring.Names()), e.ring.Slot)
	for i, name := range e.ring.Names() {
		servers := e.servers[name]
		e.Members = append(e.Members, member.New(member.Config{
			Index: i, Name: name, KV: e.gateUntilChecked(i, e.Tracer.KV(servers.KV(), name)), Watches: servers.Watches, Version: servers.Version, Stopper: e.Stopper, Timeout: e.timeout, AwayTimeout: e.cfg.AwayTimeout, MaxTxnOps: e.maxTxnOps, Logger: e.logger,
			Stopped: e.failure, OnRevision: e.inDoubt.Reached, OnRequest: e.Metrics.MemberRequest,
		}))
	}
	for _, i := range e.id.Missing {
		e.Members[i].MarkDown()
	}
	return nil
}

// Topology returns the topology that the process was opened with.
func (e *Engine) Topology() topology.Info { return e.id }

// Endpoints returns the endpoints of a member's client.
func (e *Engine) Endpoints(member string) []string { return e.clients[member].Endpoints() }

// compactionMember returns the member that keeps the authoritative record of
// the compacted revision.
func (e *Engine) compactionMember() *member.Member { return e.Members[e.id.Compacted] }

// LifecycleOf returns the lifecycle of a client that the meta cluster is
// installed in. It follows the client's connection until the process stops, or
// the client's context if there is no connection.
func (e *Engine) LifecycleOf(cli *clientv3.Client) *bridge.Lifecycle {
	conn := cli.ActiveConnection()
	if conn == nil {
		return bridge.ContextLifecycle(cli.Ctx())
	}
	lifecycle := bridge.ConnLifecycle(conn)
	e.Stopper.Spawn(func() { lifecycle.Follow(e.Stopper.Context()) })
	return lifecycle
}
