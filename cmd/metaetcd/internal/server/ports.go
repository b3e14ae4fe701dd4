package server

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"net"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/net/netutil"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	etcdruntime "go.etcd.io/etcd/pkg/v3/runtime"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// role says what a port serves.
type role int

const (
	grpcAndHTTP role = iota
	grpcOnly
	httpOnly
	metricsOnly
)

type port struct {
	net.Listener
	role       role
	tls        *tls.Config // nil for plain text
	url        string      // at which clients reach it
	everywhere bool        // it listens on all addresses, so url has the host's name
}

// Ports holds listeners that are bound but not yet served.
type Ports struct {
	ports          []port
	advertise      []string
	maxConnections int       // of each port for clients
	frontend       *frontend // nil until it accepts connections
}

// Listen validates the flags and binds the ports. Call it before opening the
// meta cluster, so that a mistake has no side effects.
func (o *Options) Listen() (_ *Ports, err error) {
	if err := o.check(); err != nil {
		return nil, err
	}
	info, err := o.tlsInfo()
	if err != nil {
		return nil, err
	}
	p := &Ports{advertise: trimmed(o.advertise)}
	for _, text := range p.advertise {
		if _, err := parseAddress(text); err != nil {
			return nil, cli.Usagef("--advertise-client-urls: %w", err)
		}
	}
	if len(trimmed(o.listen)) == 0 {
		return nil, cli.Usagef("--listen-client-urls is empty")
	}
	defer func() {
		if err != nil {
			_ = p.Close()
		}
	}()
	clients := grpcAndHTTP
	if len(trimmed(o.listenHTTP)) > 0 {
		clients = grpcOnly
	}
	for _, flag := range []struct {
		name string
		urls []string
		role role
	}{{"listen-client-urls", o.listen, clients}, {"listen-client-http-urls", o.listenHTTP, httpOnly}, {"listen-metrics-urls", o.listenMetrics, metricsOnly}} {
		for _, text := range trimmed(flag.urls) {
			bound, err := o.bind(text, flag.role, info)
			if err != nil {
				return nil, fmt.Errorf("--%s: %w", flag.name, err)
			}
			p.ports = append(p.ports, bound)
		}
	}
	if info.CertFile+info.TrustedCAFile != "" && !slices.ContainsFunc(p.ports, func(p port) bool { return p.tls != nil }) {
		return nil, cli.Usagef("certificates are set, but none of --listen-client-urls begins with https:// or unixs://")
	}
	if err := p.limit(o.maxConnections); err != nil {
		return nil, err
	}
	return p, nil
}

// limit limits the connections of each port, so that clients cannot take all file
// descriptors.
func (p *Ports) limit(maxConnections int) error {
	files, err := etcdruntime.FDLimit()
	if err != nil { // the system has no such limit
		files = math.MaxUint64
	}
	metricsPorts := len(p.urlsOf(metricsOnly))
	client, metrics, err := connectionLimits(files, len(p.ports)-metricsPorts, metricsPorts)
	if err != nil {
		return err
	}
	p.maxConnections = min(client, maxConnections)
	for i, one := range p.ports {
		n := p.maxConnections
		if one.role == metricsOnly {
			n = min(metrics, maxConnections)
		}
		p.ports[i].Listener = netutil.LimitListener(one.Listener, n)
	}
	return nil
}

func (o *Options) bind(text string, role role, info transport.TLSInfo) (port, error) {
	a, err := parseAddress(text)
	if err != nil {
		return port{}, cli.Usagef("%w", err)
	}
	p := port{role: role}
	if a.scheme == "https" || a.scheme == "unixs" {
		if p.tls, err = tlsConfig(info); err != nil {
			return port{}, err
		}
	}
	var l net.Listener
	if a.scheme == "unix" || a.scheme == "unixs" {
		l, err = listenUnix(a.addr)
	} else {
		l, err = transport.NewListenerWithOpts(a.addr, "http", transport.WithSocketOpts(&o.socket))
	}
	if err != nil {
		return port{}, err
	}
	tcp, isTCP := l.Addr().(*net.TCPAddr)
	p.Listener, p.url, p.everywhere = l, a.scheme+"://"+reachable(l.Addr()), isTCP && tcp.IP.IsUnspecified()
	return p, nil
}

// listenUnix replaces a socket that a dead process left behind. etcd's listener
// would also remove a live socket, or any other file of that name.
func listenUnix(path string) (net.Listener, error) {
	if file, err := os.Lstat(path); err == nil && file.Mode().Type() == fs.ModeSocket {
		conn, err := net.Dial("unix", path)
		if err == nil {
			_ = conn.Close()
		} else if errors.Is(err, syscall.ECONNREFUSED) {
			_ = os.Remove(path) // Listen reports a failure
		}
	}
	return net.Listen("unix", path)
}

// address is a parsed listen URL.
type address struct{ scheme, addr string }

func parseAddress(text string) (address, error) {
	if strings.HasPrefix(text, "http") && strings.Contains(text, "@") {
		return address{}, errors.New("a URL contains credentials")
	}
	u, err := url.Parse(text)
	switch {
	case err != nil:
	case (u.Scheme == "unix" || u.Scheme == "unixs") && u.Opaque+u.Host+u.Path != "":
		return address{u.Scheme, u.Opaque + u.Host + u.Path}, nil
	case (u.Scheme == "http" || u.Scheme == "https") && u.Port() != "" && strings.Trim(u.Path, "/") == "":
		return address{u.Scheme, u.Host}, nil
	}
	const want = "is not a URL like http://127.0.0.1:2379 or unix:///run/metaetcd.sock"
	if strings.Contains(text, "@") { // it may have a password
		return address{}, errors.New("a value " + want)
	}
	return address{}, fmt.Errorf("%q %s", text, want)
}

// trimmed returns the items of a flag that are not blank, without the spaces
// around them.
func trimmed(list []string) []string {
	var items []string
	for _, item := range list {
		if item = strings.TrimSpace(item); item != "" {
			items = append(items, item)
		}
	}
	return items
}

// reachable returns an address that clients can connect to. It substitutes the
// host name for a wildcard address.
func reachable(addr net.Addr) string {
	if tcp, ok := addr.(*net.TCPAddr); ok && tcp.IP.IsUnspecified() {
		if host, err := os.Hostname(); err == nil {
			return net.JoinHostPort(host, strconv.Itoa(tcp.Port))
		}
	}
	return addr.String()
}

// URLs returns the advertised URLs.
func (p *Ports) URLs() []string {
	if len(p.advertise) > 0 {
		return p.advertise
	}
	return append(p.urlsOf(grpcAndHTTP), p.urlsOf(grpcOnly)...)
}

func (p *Ports) urlsOf(r role) []string {
	var urls []string
	for _, one := range p.ports {
		if one.role == r {
			urls = append(urls, one.url)
		}
	}
	return urls
}

// Close releases ports that no server has taken over.
//
//nolint:contextcheck,nolintlint // it stops at once, whatever the caller's context; this hides it from their checks
func (p *Ports) Close() error {
	err := p.closeListeners()
	if p.frontend != nil {
		now, cancel := context.WithCancel(context.Background())
		cancel()
		p.frontend.stop(now)
	}
	return err
}

func (p *Ports) closeListeners() error {
	var errs []error
	for _, one := range p.ports {
		errs = append(errs, one.Close())
	}
	return errors.Join(errs...)
}
