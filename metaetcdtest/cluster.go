package metaetcdtest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/testutil/mode"
)

// openTimeout limits metaetcd.New in Client. Creation takes a few hundred
// sequential requests, and other tests may keep the machine busy.
const openTimeout = 3 * time.Minute

// slowMember delays the first member's traffic each way, in the project's slow mode.
const slowMember = 15 * time.Millisecond

// Cluster holds the etcd clusters of one meta cluster. They start empty, and the
// first metaetcd client that connects initializes them. Call the methods of Cluster
// from the test's goroutine, because they can fail the test.
type Cluster struct {
	// Coordinator is named "coordinator".
	Coordinator *Node
	// Members are the initial members, named "member-0", "member-1" and so on. The
	// slice does not change when a test adds or removes a member; see [Cluster.Spare].
	Members []*Node

	t    owner
	opts *options
	dir  string // has a directory for each node
	logs logCounter

	mu     sync.Mutex
	spares []*Node
}

// New starts a coordinator and the given number of members, at least one, and
// waits up to a minute for them to be ready. They are stopped and removed when
// the test ends. They keep their data in t.TempDir.
func New(t testing.TB, members int, opts ...Option) *Cluster {
	t.Helper()
	c, err := startCluster(t, t.TempDir(), members, opts)
	if err != nil {
		t.Fatalf("metaetcdtest: %v", err)
	}
	return c
}

// startCluster leaves it to t's cleanups to stop the servers, also after an error.
func startCluster(t owner, dir string, members int, opts []Option) (*Cluster, error) {
	if members < 1 {
		return nil, fmt.Errorf("need at least one member, got %d", members)
	}
	o := newOptions(append([]Option{binariesFromEnv, securityFromEnv}, opts...))
	coordinator, err := newNode(t, "coordinator", o.coordinators, dir, true, o)
	if err != nil {
		return nil, err
	}
	c := &Cluster{t: t, opts: o, dir: dir, Coordinator: coordinator}
	t.Cleanup(func() { c.logs.report(t) })
	t.Cleanup(func() { closeNodes(c.Nodes()) })
	for range members {
		n, err := c.nextMember()
		if err != nil {
			return nil, err
		}
		c.Members = append(c.Members, n)
	}
	if err := startNodes(c.Nodes()); err != nil {
		return nil, err
	}
	if mode.Slow() {
		c.Members[0].Delay(slowMember)
	}
	return c, nil
}

// nextMember returns a stopped node with the first unused name of a member.
func (c *Cluster) nextMember() (*Node, error) {
	name := fmt.Sprintf("member-%d", len(c.Nodes())-1)
	return newNode(c.t, name, c.opts.servers, c.dir, c.opts.noFsync, c.opts)
}

// Plain starts an ordinary etcd for tests and benchmarks to compare against. It
// is stopped and removed when the test ends. Plain ignores options for meta
// clusters, and the environment variables described at [WithEtcdBinaries] and
// [WithSecurity].
func Plain(t testing.TB, opts ...Option) *Node {
	t.Helper()
	o := newOptions(opts)
	n, err := newNode(t, "plain", o.servers, t.TempDir(), o.noFsync, o)
	if err != nil {
		t.Fatalf("metaetcdtest: %v", err)
	}
	t.Cleanup(n.close)
	n.Start()
	return n
}

// Spare starts an empty etcd cluster with the same options as the members, for the
// test to pass to [metaetcd.Client.AddMember]. The spare gets the next free name,
// such as "member-2" in a Cluster with two members. Every configuration from
// [Cluster.Config] can connect to the spare, even if it was created before the
// spare.
func (c *Cluster) Spare() *Node {
	c.t.Helper()
	n, err := c.nextMember()
	if err != nil {
		c.t.Fatalf("metaetcdtest: %v", err)
	}
	c.mu.Lock()
	c.spares = append(c.spares, n)
	c.mu.Unlock()
	n.Start()
	return n
}

// Nodes returns a new slice with the coordinator, the members and the spares.
func (c *Cluster) Nodes() []*Node {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Concat([]*Node{c.Coordinator}, c.Members, c.spares)
}

// Config returns a configuration of the meta cluster with new etcd clients,
// which are closed when the test ends. A client opened with its own Config
// behaves like a separate process.
//
// Every second call of Config sets [metaetcd.Config.Canary], the client's self-check
// of its cache, so that tests cover both modes. Every call sets it if the
// environment variable METAETCDTEST_CANARY is not empty. A failed self-check fails
// the test, unless the caller has replaced Config.Logger, through which the failure
// is detected.
func (c *Cluster) Config() metaetcd.Config {
	c.t.Helper()
	return c.config(c.t, proxied)
}

// DirectConfig is like Config, but its etcd clients bypass the proxies that inject
// network faults. Delay, Cut and Refuse do not affect these clients, but stopping a
// server does. Use DirectConfig for benchmarks, or for an observer that network
// faults should not reach.
func (c *Cluster) DirectConfig() metaetcd.Config {
	c.t.Helper()
	return c.config(c.t, (*Node).direct)
}

func proxied(*Node) []grpc.DialOption { return nil }

func (c *Cluster) config(t owner, via func(*Node) []grpc.DialOption) metaetcd.Config {
	t.Helper()
	cfg := metaetcd.Config{
		Coordinator: c.Coordinator.dial(t, processUser, via(c.Coordinator)...),
		Sharding:    c.opts.sharding,
		Placement:   c.opts.placement,
		Logger:      c.logs.logger(c.opts.logger),
		Canary:      c.logs.canary(),
		Dial: func(_ context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
			for _, n := range c.Nodes() {
				if slices.EqualFunc(n.Endpoints(), m.Endpoints, sameEndpoint) {
					return n.newClient(processUser, via(n)...)
				}
			}
			return nil, fmt.Errorf("metaetcdtest: no node has the endpoints %q", m.Endpoints)
		},
	}
	engine.Tune(&cfg, mode.Tuning())
	for _, m := range c.Members {
		cfg.Members = append(cfg.Members, metaetcd.Member{Name: m.Name(), Client: m.dial(t, processUser, via(m)...)})
	}
	return cfg
}

func sameEndpoint(own, given string) bool {
	return given == own || given == "http://"+own || given == "https://"+own
}

// Client returns a new metaetcd client with its own connections, so that it behaves
// like a separate process. It fails the test if connecting takes more than three
// minutes. The client is closed when the test or subtest t ends; the caller may
// close it earlier.
func (c *Cluster) Client(t testing.TB) *metaetcd.Client {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), openTimeout)
	defer cancel()
	cli, err := metaetcd.New(ctx, c.config(t, proxied))
	if err != nil {
		t.Fatalf("metaetcdtest: open the meta cluster: %v", err)
	}
	t.Cleanup(func() {
		if err := cli.Close(); err != nil {
			t.Errorf("metaetcdtest: close the meta cluster: %v", err)
		}
	})
	return cli
}

// startNodes starts all nodes at once.
func startNodes(nodes []*Node) error {
	errs := make([]error, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() {
			if err := n.start(); err != nil {
				errs[i] = fmt.Errorf("start %s: %w", n.name, err)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// closeNodes stops all nodes at once and releases their addresses.
func closeNodes(nodes []*Node) {
	var wg sync.WaitGroup
	for _, n := range nodes {
		wg.Go(n.close)
	}
	wg.Wait()
}
