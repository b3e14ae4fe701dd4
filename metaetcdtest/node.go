package metaetcdtest

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Node is one etcd cluster: a member, the coordinator, or a plain etcd. It
// usually has a single server. Servers are numbered from 0, in the order of
// Endpoints.
//
// Methods that can fail the test must be called from the test's goroutine. They are
// Start, StartServer, Wipe, Unmount, Restore, KillServer, FreezeServer, ThawServer,
// IsolateServer, AddLearner, Certificate, Client, DirectClient and [Disk.Mount]. All
// other methods of Node may be called from any goroutine.
//
// A network fault, such as Cut or Delay, that is injected into a stopped server
// takes effect when the server restarts.
type Node struct {
	t       owner
	name    string
	dir     string
	servers []*server
	noFsync bool
	opts    *options

	// Only for WithSecurity:
	serverFiles transport.TLSInfo
	logins      map[string]*tls.Config // by user
	hasUsers    bool
}

// newNode returns a stopped node with a new directory in parent.
func newNode(t owner, name string, servers int, parent string, noFsync bool, o *options) (*Node, error) {
	dir, err := os.MkdirTemp(parent, "node")
	if err != nil {
		return nil, err
	}
	n := &Node{t: t, name: name, dir: dir, noFsync: noFsync, opts: o}
	if o.secure {
		if err := n.issueCertificates(); err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
	}
	binary := o.nextBinary()
	for i := range servers {
		s, err := newServer(fmt.Sprintf("%s-%d", name, i), dir)
		if err != nil {
			n.close()
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		s.binary = binary
		n.servers = append(n.servers, s)
	}
	return n, nil
}

// Name returns the node's name in the meta cluster's configuration, or "plain"
// for a node from [Plain].
func (n *Node) Name() string { return n.name }

// Endpoint returns the client address of the node's first server as host:port. The
// address belongs to the proxy that injects network faults, and never changes.
func (n *Node) Endpoint() string { return n.servers[0].client.Addr() }

// Endpoints returns the client addresses of all servers as host:port. The addresses
// belong to the proxies that inject network faults, and never change.
func (n *Node) Endpoints() []string {
	var eps []string
	for _, s := range n.servers {
		eps = append(eps, s.client.Addr())
	}
	return eps
}

// Client returns a new etcd client for this node, which is closed when t ends.
func (n *Node) Client(t testing.TB) *clientv3.Client {
	t.Helper()
	return n.dial(t, rootUser)
}

// DirectClient is like Client, but bypasses the proxies that inject network faults.
// Delay, Cut and Refuse do not affect the client, but stopping a server does.
func (n *Node) DirectClient(t testing.TB) *clientv3.Client {
	t.Helper()
	return n.dial(t, rootUser, n.direct()...)
}

// direct returns the options of a client that bypasses the proxies.
func (n *Node) direct() []grpc.DialOption {
	byAddr := map[string]*tracker{}
	for _, s := range n.servers {
		byAddr[s.client.Addr()] = s.direct
	}
	return []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		tr, ok := byAddr[addr]
		if !ok {
			return nil, fmt.Errorf("metaetcdtest: %s has no server %s", n.name, addr)
		}
		return tr.dial(ctx, addr)
	})}
}

// dial opens a client that is closed when t ends.
func (n *Node) dial(t owner, user string, opts ...grpc.DialOption) *clientv3.Client {
	t.Helper()
	cli, err := n.newClient(user, opts...)
	if err != nil {
		t.Fatalf("metaetcdtest: client of %s: %v", n.name, err)
	}
	t.Cleanup(func() { _ = cli.Close() })
	return cli
}

// newClient opens a client that reconnects quickly, unless an option says
// otherwise. The user matters only with WithSecurity.
func (n *Node) newClient(user string, opts ...grpc.DialOption) (*clientv3.Client, error) {
	retry := backoff.Config{
		BaseDelay:  50 * time.Millisecond,
		Multiplier: 1.6,
		Jitter:     0.2,
		MaxDelay:   500 * time.Millisecond,
	}
	cfg := clientv3.Config{
		Endpoints: n.Endpoints(),
		TLS:       n.logins[user],
		Logger:    n.opts.logger,
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           retry,
			MinConnectTimeout: 5 * time.Second,
		})},
	}
	for _, adjust := range n.opts.clients {
		adjust(&cfg)
	}
	if n.opts.secure {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(compactAsRoot))
	} else {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithTransportCredentials(insecure.NewCredentials()))
	}
	cfg.DialOptions = append(cfg.DialOptions, opts...)
	return clientv3.New(cfg)
}

// Start starts the stopped servers with their existing data, and waits up to a
// minute for them to be ready.
func (n *Node) Start() {
	n.t.Helper()
	if err := n.start(); err != nil {
		n.t.Fatalf("metaetcdtest: start %s: %v", n.name, err)
	}
}

// StartServer starts server i and waits until it is ready, which requires a
// quorum.
func (n *Node) StartServer(i int) {
	n.t.Helper()
	if err := n.startServers(n.servers[i : i+1]); err != nil {
		n.t.Fatalf("metaetcdtest: start %s: %v", n.servers[i].name, err)
	}
}

func (n *Node) start() error { return n.startServers(n.servers) }

func (n *Node) startServers(servers []*server) error {
	errs := make([]error, len(servers))
	var wg sync.WaitGroup
	for i, s := range servers {
		wg.Go(func() {
			cfg := s.config(n.servers, n.noFsync, n.opts.logger)
			if n.opts.secure {
				n.requireTLS(cfg)
			}
			for _, adjust := range n.opts.adjust {
				adjust(cfg)
			}
			errs[i] = s.start(cfg, n.logins[rootUser])
		})
	}
	wg.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	for i, s := range servers {
		errs[i] = s.ready()
	}
	if err := errors.Join(errs...); err != nil || !n.opts.secure || n.hasUsers {
		return err
	}
	n.hasUsers = true
	return n.enableAuth()
}

// Stop shuts down all servers and waits for them to exit. It resets
// connections, and refuses new ones until Start. Stopping a stopped node does
// nothing.
func (n *Node) Stop() {
	how := instance.stop
	if len(n.servers) > 1 {
		how = instance.halt
	}
	var wg sync.WaitGroup
	for _, s := range n.servers {
		wg.Go(func() { s.end(how) })
	}
	wg.Wait()
}

// StopServer is like Stop for server i only.
func (n *Node) StopServer(i int) { n.servers[i].stop() }

// KillServer crashes server i, without a graceful shutdown. Like FreezeServer
// and ThawServer, it requires [WithProcesses] or [WithEtcdBinaries].
func (n *Node) KillServer(i int) {
	n.t.Helper()
	n.processOf(i)
	n.servers[i].end(func(e instance) { e.(*process).kill() })
}

// FreezeServer suspends server i until ThawServer. The server's connections stay
// open, but it responds to neither clients nor peers. A call of [Node.Leader] can
// block while a server is frozen.
func (n *Node) FreezeServer(i int) {
	n.t.Helper()
	if err := freeze(n.processOf(i).cmd.Process); err != nil {
		n.t.Fatalf("metaetcdtest: freeze %s: %v", n.servers[i].name, err)
	}
}

// ThawServer resumes server i after FreezeServer.
func (n *Node) ThawServer(i int) {
	n.t.Helper()
	if err := thaw(n.processOf(i).cmd.Process); err != nil {
		n.t.Fatalf("metaetcdtest: thaw %s: %v", n.servers[i].name, err)
	}
}

func (n *Node) processOf(i int) *process {
	n.t.Helper()
	p := n.servers[i].process()
	if p == nil {
		n.t.Fatalf("metaetcdtest: %s is stopped, or is not a separate process", n.servers[i].name)
	}
	return p
}

// Wipe removes the data of all servers. It fails the test unless they are
// stopped. The next Start creates an empty etcd cluster with the old cluster
// ID.
func (n *Node) Wipe() {
	n.t.Helper()
	for _, s := range n.servers {
		if err := s.wipe(); err != nil {
			n.t.Fatalf("metaetcdtest: wipe %s: %v", s.name, err)
		}
	}
	n.hasUsers = false
}

// Leader returns the index of the node's current leader, or -1 if no running
// server is the leader.
func (n *Node) Leader() int {
	for i, s := range n.servers {
		etcd := s.running()
		if etcd != nil && etcd.leads() {
			return i
		}
	}
	return -1
}

// Delay delays traffic between clients and the node by d in each direction, so
// a round trip takes 2d longer. It replaces any earlier delay, and 0 removes
// it.
func (n *Node) Delay(d time.Duration) {
	for _, s := range n.servers {
		s.client.SetDelay(d)
	}
}

// Cut silently partitions the node from its clients, like a pulled cable.
// Existing and new connections hang.
func (n *Node) Cut() {
	for _, s := range n.servers {
		s.client.Cut()
	}
}

// CutServer silently partitions server i from its clients. The server's Raft peers
// can still reach it.
func (n *Node) CutServer(i int) { n.servers[i].client.Cut() }

// HealServer lets clients reach server i again after CutServer.
func (n *Node) HealServer(i int) { n.servers[i].client.Heal() }

// Refuse disconnects the node from its clients, like a killed process.
// Connections are reset, responses in flight are lost, and new connections are
// refused.
func (n *Node) Refuse() {
	for _, s := range n.servers {
		s.client.Refuse()
	}
}

// Heal lets clients reach the node again after Cut or Refuse, and delivers the
// traffic that Cut held back.
func (n *Node) Heal() {
	for _, s := range n.servers {
		s.client.Heal()
	}
}

// close stops the node and releases its addresses.
func (n *Node) close() {
	n.Stop()
	for _, s := range n.servers {
		s.close()
	}
}
