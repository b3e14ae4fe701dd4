package server

import (
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"go.etcd.io/etcd/client/pkg/v3/transport"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// Options holds the server's flags. Names and defaults follow etcd where it has
// the same flag.
type Options struct {
	name      string
	listen    []string
	advertise []string
	tls       transport.TLSInfo

	maxRequestBytes int
	maxStreams      uint32
	maxRequests     int
	pingMinTime     time.Duration
	pingInterval    time.Duration
	pingTimeout     time.Duration
	pprof           bool
}

// AddFlags adds the server's flags.
func AddFlags(fs *pflag.FlagSet) *Options {
	o := &Options{}
	host, _ := os.Hostname()
	fs.StringVar(&o.name, "name", host, "name of this server in the list of members")
	fs.StringSliceVar(&o.listen, "listen-client-urls", []string{"http://127.0.0.1:2379"}, "`URLs` to listen on for clients, comma-separated")
	fs.StringSliceVar(&o.advertise, "advertise-client-urls", nil,
		"`URLs` to advertise to clients, which may include other servers of the meta cluster (default: the listen URLs)")
	fs.StringVar(&o.tls.CertFile, "cert-file", "", "`file` with the server's certificate, for https://; reloaded when it changes")
	fs.StringVar(&o.tls.KeyFile, "key-file", "", "`file` with the key of --cert-file")
	fs.BoolVar(&o.tls.ClientCertAuth, "client-cert-auth", false, "require client certificates, verified with --trusted-ca-file")
	fs.StringVar(&o.tls.TrustedCAFile, "trusted-ca-file", "", "`file` with the CA certificates to verify clients; implies --client-cert-auth")
	fs.IntVar(&o.maxRequestBytes, "max-request-bytes", 1.5*1024*1024, "largest request of a client in `bytes`; the members have limits of their own")
	fs.Uint32Var(&o.maxStreams, "max-concurrent-streams", math.MaxUint32, "`number` of requests that one connection may have open; others wait in the client")
	fs.IntVar(&o.maxRequests, "max-concurrent-requests", 5000, "`number` of requests to serve at once; others are rejected with \"too many requests\"")
	fs.DurationVar(&o.pingMinTime, "grpc-keepalive-min-time", 5*time.Second, "minimum interval between a client's pings; faster clients are disconnected")
	fs.DurationVar(&o.pingInterval, "grpc-keepalive-interval", 2*time.Hour, "interval of the server's pings on an idle connection; 0 disables them")
	fs.DurationVar(&o.pingTimeout, "grpc-keepalive-timeout", 20*time.Second, "how long to wait for a ping response before closing the connection")
	fs.BoolVar(&o.pprof, "enable-pprof", false, "serve profiles at /debug/pprof/")
	return o
}

// check validates the flags.
func (o *Options) check() error {
	if (o.tls.CertFile == "") != (o.tls.KeyFile == "") {
		return cli.Usagef("a certificate requires its key: give --cert-file and --key-file")
	}
	if o.tls.ClientCertAuth && o.tls.TrustedCAFile == "" {
		return cli.Usagef("--client-cert-auth needs --trusted-ca-file to verify the certificates")
	}
	if o.maxRequestBytes < 1 || o.maxRequests < 1 || o.maxStreams < 1 {
		return cli.Usagef("--max-request-bytes, --max-concurrent-streams and --max-concurrent-requests must be more than 0")
	}
	if o.maxRequestBytes > math.MaxInt32-overhead {
		return cli.Usagef("--max-request-bytes is %d, but gRPC allows at most %d", o.maxRequestBytes, math.MaxInt32-overhead)
	}
	return nil
}

// overhead is how far gRPC's message limit exceeds --max-request-bytes, so that
// a slightly oversized request gets etcd's error instead of gRPC's.
const overhead = 512 * 1024

func (o *Options) grpc() []grpc.ServerOption {
	opts := []grpc.ServerOption{
		grpc.MaxRecvMsgSize(o.maxRequestBytes + overhead), grpc.MaxSendMsgSize(math.MaxInt32), grpc.MaxConcurrentStreams(o.maxStreams),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: o.pingMinTime}),
		grpc.WaitForHandlers(true),
	}
	if o.pingInterval > 0 {
		opts = append(opts, grpc.KeepaliveParams(keepalive.ServerParameters{Time: o.pingInterval, Timeout: o.pingTimeout}))
	}
	return opts
}

// Ports holds listeners that are bound but not yet served.
type Ports struct {
	ports []port
	urls  []string // advertised to clients
}

// Listen validates the flags and binds the ports. Call it before opening the
// meta cluster, so that a mistake has no side effects.
func (o *Options) Listen() (_ *Ports, err error) {
	if err := o.check(); err != nil {
		return nil, err
	}
	p := &Ports{}
	defer func() {
		if err != nil {
			_ = p.Close()
		}
	}()
	encrypted := false
	for _, text := range o.listen {
		u, err := listenURL(text)
		if err != nil {
			return nil, cli.Usagef("--listen-client-urls: %w", err)
		}
		var cfg *tls.Config
		if u.Scheme == "https" {
			encrypted = true
			if cfg, err = o.tlsConfig(); err != nil {
				return nil, err
			}
		}
		l, err := net.Listen("tcp", u.Host)
		if err != nil {
			return nil, fmt.Errorf("--listen-client-urls: %w", err)
		}
		p.ports = append(p.ports, port{l, cfg})
		p.urls = append(p.urls, u.Scheme+"://"+reachable(l.Addr().(*net.TCPAddr)))
	}
	if len(p.ports) == 0 {
		return nil, cli.Usagef("--listen-client-urls is empty")
	}
	if o.tls.CertFile+o.tls.TrustedCAFile != "" && !encrypted {
		return nil, cli.Usagef("certificates are set, but none of --listen-client-urls begins with https://")
	}
	if len(o.advertise) > 0 {
		p.urls = o.advertise
	}
	for _, text := range o.advertise {
		if _, err := listenURL(text); err != nil {
			return nil, cli.Usagef("--advertise-client-urls: %w", err)
		}
	}
	return p, nil
}

func listenURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Port() == "" || strings.Trim(u.Path, "/") != "" {
		return nil, fmt.Errorf("%q is not a URL like http://127.0.0.1:2379", text)
	}
	return u, nil
}

// reachable returns an address that clients can connect to. It substitutes the
// host name for a wildcard address.
func reachable(a *net.TCPAddr) string {
	if host, err := os.Hostname(); err == nil && a.IP.IsUnspecified() {
		return net.JoinHostPort(host, fmt.Sprint(a.Port))
	}
	return a.String()
}

// tlsConfig loads the certificates, and reloads them for every connection.
func (o *Options) tlsConfig() (*tls.Config, error) {
	if o.tls.CertFile == "" {
		return nil, cli.Usagef("https:// needs a certificate: give --cert-file and --key-file")
	}
	first, err := o.tls.ServerConfig()
	if err != nil {
		return nil, cli.Usagef("the certificates in --cert-file, --key-file or --trusted-ca-file: %w", err)
	}
	first.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		cfg, err := o.tls.ServerConfig()
		if err != nil {
			return nil, err
		}
		cfg.NextProtos = offer(hello)
		// a client that is no longer trusted must not resume a session
		cfg.SessionTicketsDisabled = true
		return cfg, nil
	}
	return first, nil
}

// URLs returns the advertised URLs.
func (p *Ports) URLs() []string { return p.urls }

// Close releases ports that no server has taken over.
func (p *Ports) Close() error {
	var errs []error
	for _, one := range p.ports {
		errs = append(errs, one.Close())
	}
	return errors.Join(errs...)
}
