package node

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/child"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/pemfile"
)

// node is the servers of one host.
type node struct {
	*site
	program []string // runs etcd
	serve   []string // the command line of `metaetcd serve`, or nil
	probes  []string // the addresses for health and metrics
	local   []*server
	metrics metrics
	output  io.Writer // of the children

	grpcOnly    bool   // the client port of a server that has an httpSocket serves no HTTP
	serveSocket string // where serve answers probes; set by run

	defragmenting sync.Mutex // held for one server at a time, since they may share a disk
}

// addServer checks the node's server of c, and adds it.
func (n *node) addServer(ctx context.Context, c *cluster, lg *zap.Logger) error {
	for i, a := range c.servers {
		if c.indexOf(a.Host) != i {
			return fmt.Errorf("two endpoints name %s, but a node runs one server of each cluster", a.Host)
		}
		if c.Secure() != strings.HasPrefix(a.Client, "https:") {
			return errors.New("its endpoints mix http:// and https://")
		}
	}
	misread := pemfile.CheckPlain(c.CACert, c.Cert, c.Key)
	if err := c.checkCertificate(n.host); err != nil {
		return errors.Join(err, misread)
	}
	if misread != nil {
		lg.Warn("etcd may skip a certificate", zap.String("etcd", c.name), zap.Error(misread))
	}
	settings, err := etcdSettings(n.file, c)
	if err != nil {
		return err
	}
	if err := checkEtcd(ctx, n.program, settings); err != nil {
		return err
	}
	s := &server{
		cluster: c, node: n, self: c.indexOf(n.host), disk: n.diskOf(c), looked: make(chan struct{}, 1),
		settings: settings, lg: lg.With(zap.String("etcd", c.name)), etcd: n.newChild(c.name, lg),
		backoff: n.metrics.newActionBackoff(c.name),
	}
	s.published.Store(&health{why: "the node is starting", expires: time.Now().Add(stallTime)})
	n.metrics.watch(s)
	n.local = append(n.local, s)
	return nil
}

func (n *node) newChild(name string, lg *zap.Logger) *child.Program {
	return child.New(name, n.output, lg, n.metrics.exits.WithLabelValues(name))
}

// checkCertificate verifies the certificate as the server's peers and clients will.
func (c *cluster) checkCertificate(host string) error {
	if !c.Secure() {
		return nil
	}
	if c.CACert == "" || c.Cert == "" {
		return errors.New("a server with https:// needs cacert, cert and key; `metaetcd certificates` issues them")
	}
	pair, err := tls.LoadX509KeyPair(c.Cert, c.Key)
	if err != nil {
		return err
	}
	options := x509.VerifyOptions{DNSName: host, Intermediates: x509.NewCertPool()}
	if options.Roots, err = tlsutil.NewCertPool([]string{c.CACert}); err != nil {
		return err
	}
	for _, der := range pair.Certificate[1:] {
		if intermediate, err := x509.ParseCertificate(der); err == nil {
			options.Intermediates.AddCert(intermediate)
		}
	}
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		options.KeyUsages = []x509.ExtKeyUsage{usage}
		if _, err := pair.Leaf.Verify(options); err != nil {
			return fmt.Errorf("%s does not fit a server on %s: %w; `metaetcd certificates` issues one that does", c.Cert, host, err)
		}
	}
	return nil
}

// checkKeyPair fails if no handshake with the server can succeed. etcd rereads its
// certificate for each connection, but the CAs that it trusts only when it starts.
func (c *cluster) checkKeyPair(host string) error {
	if !c.Secure() {
		return nil
	}
	pair, err := tls.LoadX509KeyPair(c.Cert, c.Key)
	if err != nil {
		return err
	}
	if now := time.Now(); now.Before(pair.Leaf.NotBefore) || now.After(pair.Leaf.NotAfter) {
		return fmt.Errorf("%s has expired or is not yet valid", c.Cert)
	}
	if err := pair.Leaf.VerifyHostname(host); err != nil {
		return fmt.Errorf("%s: %w", c.Cert, err)
	}
	return nil
}

// checkPorts binds all ports of the node and its children at once.
func (n *node) checkPorts() error {
	type port struct{ user, address string }
	var ports []port
	addURLs := func(user string, urls []string) {
		for _, text := range urls {
			if u, err := url.Parse(text); err == nil && strings.HasPrefix(u.Scheme, "http") {
				ports = append(ports, port{user, u.Host})
			}
		}
	}
	for _, s := range n.local {
		me := s.address()
		ports = append(ports, port{s.name, s.bindAddress(me.Client)}, port{"the peers of " + s.name, s.bindAddress(me.Peer)})
		addURLs("the etcd flag listen-metrics-urls of "+s.name, s.metricsURLs())
	}
	for _, address := range n.probes {
		ports = append(ports, port{"--listen-metrics-urls", address})
	}
	clients, probes, _ := n.serveURLs()
	addURLs("serve", slices.Concat(clients, probes))
	for i, p := range ports {
		listener, err := net.Listen("tcp", p.address)
		if err == nil {
			defer func() { _ = listener.Close() }()
			continue
		}
		number := p.address[strings.LastIndex(p.address, ":")+1:]
		if j := slices.IndexFunc(ports[:i], func(q port) bool { return strings.HasSuffix(q.address, ":"+number) }); j >= 0 {
			return fmt.Errorf("port %s is both for %s and for %s", number, ports[j].user, p.user)
		}
		return fmt.Errorf("the port for %s: %w", p.user, err)
	}
	return nil
}

// run supervises the children until ctx ends. serve stops first, because it needs
// the servers in order to finish its requests.
func (n *node) run(ctx context.Context, lg *zap.Logger) error {
	if n.serve != nil {
		cleanUp, err := n.placeServeSocket()
		if err != nil {
			return err
		}
		defer cleanUp()
	}
	for _, s := range n.local {
		cleanUp := s.placeHTTPSocket()
		defer cleanUp()
	}
	for _, address := range n.probes {
		listener, err := net.Listen("tcp", address)
		if err != nil {
			return err
		}
		probes := serveHTTP(listener, n.routes())
		defer func() { _ = probes.Close() }()
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	servers, stopServers := context.WithCancel(context.WithoutCancel(ctx))
	defer stopServers()
	for _, s := range n.local {
		wg.Go(func() { s.supervise(servers) })
		wg.Go(func() { s.lead(ctx) })
		wg.Go(func() { s.keepUp(ctx) })
		if s.name == rules.CoordinatorName {
			wg.Go(func() { s.checkSyncs(ctx) })
		}
	}
	// Waiting for a quorum here would block whoever starts the nodes one by one.
	cli.NotifyStarted(lg)
	if n.serve != nil {
		n.superviseServe(ctx, lg)
	}
	<-ctx.Done()
	lg.Info("stopping")
	return nil
}
