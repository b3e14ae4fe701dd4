package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// connection is a process's client for one cluster.
type connection struct {
	*wire.Servers
	*clientState
}

// clientState is what the connections of one client share; see only.
type clientState struct {
	client *clientv3.Client
	dialed bool         // the process closes the client
	txnOps atomic.Int64 // the cluster's --max-txn-ops, or 0 if not known yet
}

// endpoints returns the client's endpoints, without any user and password.
func (c *connection) endpoints() []string { return wire.Endpoints(c.client) }

// connections holds a process's connections for as long as it runs. It is safe
// for concurrent use.
type connections struct {
	stopper    *syncutil.Stopper
	logger     *zap.Logger
	monitor    *damage.Monitor // has the members' identities
	dial       func(ctx context.Context, name string, endpoints []string) (*clientv3.Client, error)
	configured map[string]*connection // by member name
	// configuredCoordinator may have been replaced; see Engine.coordinator.
	configuredCoordinator *connection

	dialing sync.Mutex // serializes dial, so that it is called once for a member

	mu    sync.Mutex
	added map[memberID]addedMember // dialed or adopted; they take precedence
	all   []*connection
	// dialedCoordinator is written with both locks held.
	dialedCoordinator addedMember
}

// addedMember is the connection for a member that the configuration need not list.
type addedMember struct {
	conn *connection
	// The topology had this version, and these endpoints for the member.
	version  int64
	recorded []string
}

// memberID identifies a member. The number and the name are not enough: a move
// that failed to begin has proposed them, and the next may give them to another
// etcd.
type memberID struct {
	format.TopologyMember
	etcd string // empty for the first members
}

func idOf(t format.TopologyRecord, m format.TopologyMember) memberID {
	return memberID{m, t.State().EtcdIDs[m.Name]}
}

func newConnections(stopper *syncutil.Stopper, cfg Config) *connections {
	c := &connections{
		stopper:    stopper,
		logger:     cfg.Logger,
		monitor:    damage.NewMonitor(cfg.Logger, false),
		dial:       cfg.Dial,
		configured: map[string]*connection{},
		added:      map[memberID]addedMember{},
	}
	c.configuredCoordinator = c.of(cfg.Coordinator)
	for _, m := range cfg.Members {
		c.configured[m.Name] = c.of(m.Client)
	}
	return c
}

// of returns the connection for a client.
func (c *connections) of(cli *clientv3.Client) *connection {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.all {
		if conn.client == cli {
			return conn
		}
	}
	conn := &connection{wire.NewServers(c.stopper, cli, c.logRefusal), &clientState{client: cli}}
	c.all = append(c.all, conn)
	return conn
}

// has reports whether the process uses a client.
func (c *connections) has(cli *clientv3.Client) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.ContainsFunc(c.all, func(conn *connection) bool { return conn.client == cli })
}

func (c *connections) logRefusal(r *wire.RefusedError) {
	c.logger.Error("an endpoint leads to the wrong etcd, and gets no requests",
		zap.String("endpoint", r.Endpoint), zap.String("found", r.Finding))
}

// adopt uses a client for a member that t names.
func (c *connections) adopt(
	t format.TopologyRecord, m format.TopologyMember, cli *clientv3.Client, dialed bool,
) *connection {
	conn := c.of(cli)
	c.mu.Lock()
	defer c.mu.Unlock()
	conn.dialed = conn.dialed || dialed
	c.added[idOf(t, m)] = addedMember{conn, t.Version(), t.State().Endpoints[m.Name]}
	return conn
}

// known returns the connection for a member that t names, or nil if it would have
// to dial: it has none, or the member's recorded endpoints have changed.
func (c *connections) known(t format.TopologyRecord, m format.TopologyMember) *connection {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch a, added := c.added[idOf(t, m)]; {
	case !added:
		return c.configured[m.Name]
	case c.dial != nil && t.Version() > a.version && !slices.Equal(t.State().Endpoints[m.Name], a.recorded):
		return nil
	default:
		return a.conn
	}
}

// member returns the connection for a member that t names, and dials it if there
// is none. Failing that, it returns an error of the kind ErrMissingMember. The
// connection reaches only that member's servers.
func (c *connections) member(
	ctx context.Context, t format.TopologyRecord, m format.TopologyMember,
) (*connection, error) {
	conn, err := c.knownOrDialed(ctx, t, m)
	if err != nil {
		return nil, err
	}
	return conn.only(c.monitor.Identity(t, m)), nil
}

func (c *connections) knownOrDialed(
	ctx context.Context, t format.TopologyRecord, m format.TopologyMember,
) (*connection, error) {
	if conn := c.known(t, m); conn != nil {
		return conn, nil
	}
	c.dialing.Lock()
	defer c.dialing.Unlock()
	if conn := c.known(t, m); conn != nil {
		return conn, nil
	}
	endpoints, err := t.State().Endpoints[m.Name], errors.New("no client for it, and no Config.Dial")
	if c.dial != nil {
		var cli *clientv3.Client
		if cli, err = c.dial(ctx, m.Name, endpoints); err == nil && cli != nil {
			return c.adopt(t, m, cli, true), nil
		}
		err = errors.Join(errors.New("no client from Config.Dial"), err)
	}
	return nil, &topology.Error{
		Kind:   topology.ErrMissingMember,
		Member: m.Name,
		Want:   fmt.Sprintf("a client for %q", endpoints),
		Got:    err.Error(),
	}
}

// close closes what the process has dialed. Nothing may be sent afterwards.
func (c *connections) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.all {
		conn.Close()
		if conn.dialed {
			_ = conn.client.Close()
		}
	}
}
