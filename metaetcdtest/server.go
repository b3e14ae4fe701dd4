package metaetcdtest

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"time"

	"go.uber.org/zap"

	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd/metaetcdtest/internal/tcpproxy"
)

const (
	// startTimeout limits the wait for a server to be ready, including
	// elections.
	startTimeout = 60 * time.Second
	// quotaBytes keeps a runaway test from filling the disk.
	quotaBytes = 2 << 30
	// bcryptCost is the lowest cost that etcd accepts. With the default, a
	// login takes seconds under the race detector.
	bcryptCost = 4
)

// server is one etcd server. It listens on new ports at each start. Clients and
// peers use its two proxies instead, whose addresses stay bound across
// restarts.
type server struct {
	name   string
	dir    string
	binary string // empty if embedded
	joins  bool   // it was added to a running cluster
	client *tcpproxy.Proxy
	peer   *tcpproxy.Proxy
	direct *tracker // connections that bypass the client proxy

	mu   sync.Mutex
	etcd instance // nil while stopped
}

func newServer(name, dir string) (*server, error) {
	client, err := tcpproxy.Listen()
	if err != nil {
		return nil, err
	}
	peer, err := tcpproxy.Listen()
	if err != nil {
		return nil, errors.Join(err, client.Close())
	}
	s := &server{name: name, dir: filepath.Join(dir, name), client: client, peer: peer}
	s.direct = &tracker{target: client.Target, open: map[net.Conn]struct{}{}}
	return s, nil
}

// config returns the configuration of s within a cluster of the given servers.
func (s *server) config(cluster []*server, noFsync bool, lg *zap.Logger) *embed.Config {
	cfg := embed.NewConfig()
	cfg.Name = s.name
	cfg.Dir = s.dir
	cfg.ListenClientUrls = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.ListenPeerUrls = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.AdvertiseClientUrls = []url.URL{{Scheme: "http", Host: s.client.Addr()}}
	cfg.AdvertisePeerUrls = []url.URL{{Scheme: "http", Host: s.peer.Addr()}}
	cfg.InitialCluster = ""
	for _, other := range cluster {
		if cfg.InitialCluster != "" {
			cfg.InitialCluster += ","
		}
		cfg.InitialCluster += other.name + "=http://" + other.peer.Addr()
	}
	cfg.InitialClusterToken = cluster[0].peer.Addr()
	if s.joins {
		cfg.ClusterState = embed.ClusterStateFlagExisting
	}
	if len(cluster) == 1 { // a single server need not wait a second to elect itself
		cfg.TickMs, cfg.ElectionMs = 20, 100
	}
	cfg.EnableGRPCGateway = false
	cfg.QuotaBackendBytes = quotaBytes
	cfg.UnsafeNoFsync = noFsync
	cfg.BcryptCost = bcryptCost
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(printingFatalErrors(lg, s.name))
	return cfg
}

// start launches the server, embedded or, if it has a binary, as a separate
// process, which it monitors with clientTLS. Call ready to wait for it.
func (s *server) start(cfg *embed.Config, clientTLS *tls.Config) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.etcd != nil {
		return nil
	}
	var err error
	if s.binary == "" {
		s.etcd, err = startEmbedded(cfg)
	} else {
		s.etcd, err = startProcess(s.binary, cfg, clientTLS)
	}
	if err != nil {
		s.etcd = nil
		return err
	}
	client, peer := s.etcd.addrs()
	s.peer.SetTarget(peer)
	s.client.SetTarget(client)
	return nil
}

func (s *server) ready() error {
	etcd := s.running()
	if etcd == nil {
		return errors.New("stopped while starting")
	}
	select {
	case <-etcd.ready():
		return nil
	case err := <-etcd.ended():
		return fmt.Errorf("etcd ended: %w", err)
	case <-time.After(startTimeout):
		return fmt.Errorf("not ready after %s", startTimeout)
	}
}

func (s *server) running() instance {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.etcd
}

// stop resets all connections first, because etcd would wait for open watches.
func (s *server) stop() { s.end(instance.stop) }

func (s *server) end(how func(instance)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.etcd == nil {
		return
	}
	s.client.SetTarget("")
	s.direct.reset()
	how(s.etcd)
	s.peer.SetTarget("")
	s.etcd = nil
}

// process returns the server's process, or nil if it is stopped or embedded.
func (s *server) process() *process {
	p, _ := s.running().(*process)
	return p
}

func (s *server) wipe() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.etcd != nil {
		return errors.New("the server is running")
	}
	s.joins = false
	return os.RemoveAll(s.dir)
}

func (s *server) close() {
	s.stop()
	_ = s.client.Close()
	_ = s.peer.Close()
}

// tracker dials the server's current address directly, and tracks the
// connections.
type tracker struct {
	target func() string

	mu   sync.Mutex
	open map[net.Conn]struct{}
}

// dial ignores its address argument, which is the proxy's.
func (t *tracker) dial(ctx context.Context, _ string) (net.Conn, error) {
	target := t.target()
	if target == "" {
		return nil, errors.New("metaetcdtest: the server is stopped")
	}
	var d net.Dialer
	conn, err := d.DialContext(ctx, "tcp", target)
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.open[conn] = struct{}{}
	return &trackedConn{Conn: conn, tracker: t}, nil
}

func (t *tracker) reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for conn := range t.open {
		_ = conn.Close()
	}
	clear(t.open)
}

type trackedConn struct {
	net.Conn
	tracker *tracker
}

func (c *trackedConn) Close() error {
	c.tracker.mu.Lock()
	delete(c.tracker.open, c.Conn)
	c.tracker.mu.Unlock()
	return c.Conn.Close()
}
