package controlplane

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/cert"
	"k8s.io/client-go/util/keyutil"

	"github.com/metaetcd/metaetcd/internal/testutil/port"
)

const (
	loopback     = "127.0.0.1"
	probeTimeout = 10 * time.Second
)

// Plane is a set of API servers that share their credentials.
type Plane struct {
	Servers []*Server

	dir, logs string
	token     string // of an administrator
}

// Server is one API server. Its address and clients outlast its restarts.
type Server struct {
	*Process // the latest; nil before the first start

	Config *rest.Config
	Client kubernetes.Interface

	address string
	log     string
}

// New prepares API servers on loopback, with their credentials in dir and their
// output in the directory logs. It starts none.
func New(dir, logs string, servers int) (_ *Plane, err error) {
	addresses := make([]string, servers)
	for i := range addresses {
		if addresses[i], err = port.FreeAddress(); err != nil {
			return nil, err
		}
	}
	return NewAt(dir, logs, addresses...)
}

// NewAt is like New for servers at the given addresses, as IP:PORT. Those that
// are not on loopback register in the Service default/kubernetes.
func NewAt(dir, logs string, addresses ...string) (_ *Plane, err error) {
	p := &Plane{dir: dir, logs: logs, token: rand.Text()}
	if err := p.writeCredentials(addresses); err != nil {
		return nil, err
	}
	for i, address := range addresses {
		s := &Server{address: address, log: filepath.Join(logs, fmt.Sprintf("kube-apiserver-%d.log", i)), Config: p.clientConfig(address)}
		if s.Client, err = kubernetes.NewForConfig(s.Config); err != nil {
			return nil, err
		}
		p.Servers = append(p.Servers, s)
	}
	return p, nil
}

func (p *Plane) file(name string) string { return filepath.Join(p.dir, name) }

func (p *Plane) writeCredentials(addresses []string) error {
	var ips []net.IP
	for _, address := range addresses {
		parsed, err := netip.ParseAddrPort(address)
		if err != nil {
			return err
		}
		ips = append(ips, parsed.Addr().AsSlice())
	}
	serving, servingKey, err := cert.GenerateSelfSignedCertKey(loopback, ips, nil)
	if err != nil {
		return err
	}
	accountKey, err := keyutil.MakeEllipticPrivateKeyPEM()
	if err != nil {
		return err
	}
	return errors.Join(
		os.WriteFile(p.file("serving.crt"), serving, 0o600),
		os.WriteFile(p.file("serving.key"), servingKey, 0o600),
		os.WriteFile(p.file("accounts.key"), accountKey, 0o600),
		os.WriteFile(p.file("tokens.csv"), []byte(p.token+",admin,admin,system:masters\n"), 0o600),
	)
}

func (p *Plane) clientConfig(address string) *rest.Config {
	return &rest.Config{
		Host:           "https://" + address,
		BearerToken:    p.token,
		CAFile:         p.file("serving.crt"),
		ServerName:     loopback,
		ContentType:    runtime.ContentTypeProtobuf,
		QPS:            -1, // no limit
		WarningHandler: rest.NoWarnings{},
	}
}

// Launch starts a server without waiting for it. command is the binary with the
// flags of its store; Launch adds the others.
func (p *Plane) Launch(s *Server, command []string) error {
	host, securePort, err := net.SplitHostPort(s.address)
	if err != nil {
		return err
	}
	reconciler := "lease"
	if host == loopback {
		reconciler = "none" // the others reject that address
	}
	process, err := StartProcess(s.log, slices.Concat(command, []string{
		"--bind-address=" + host, "--advertise-address=" + host, "--secure-port=" + securePort,
		"--endpoint-reconciler-type=" + reconciler,
		"--service-cluster-ip-range=10.0.0.0/22",
		"--tls-cert-file=" + p.file("serving.crt"), "--tls-private-key-file=" + p.file("serving.key"),
		"--token-auth-file=" + p.file("tokens.csv"), "--authorization-mode=RBAC",
		"--service-account-issuer=https://" + loopback,
		"--service-account-key-file=" + p.file("accounts.key"), "--service-account-signing-key-file=" + p.file("accounts.key"),
		"--shutdown-watch-termination-grace-period=1s", // open watches would delay a shutdown by a minute
	}))
	if err == nil {
		s.Process = process
	}
	return err
}

// Start launches server i with command(i), for every i, and waits until all are
// ready.
func (p *Plane) Start(ctx context.Context, command func(i int) []string) error {
	for i, s := range p.Servers {
		if err := p.Launch(s, command(i)); err != nil {
			return err
		}
	}
	for _, s := range p.Servers {
		if err := s.AwaitProbe(ctx, "/readyz"); err != nil {
			return err
		}
	}
	return nil
}

// Kill ends all servers.
func (p *Plane) Kill() {
	for _, s := range p.Servers {
		if s.Process != nil {
			s.Kill()
		}
	}
}

// Probe returns nil if the server responds to a path, such as
// "/livez?exclude=etcd", with success.
func (s *Server) Probe(ctx context.Context, path string) error {
	_, err := s.get(ctx, path)
	return err
}

// AwaitProbe waits until Probe succeeds.
func (s *Server) AwaitProbe(ctx context.Context, path string) error {
	return s.Await(ctx, func(ctx context.Context) error { return s.Probe(ctx, path) })
}

func (s *Server) get(ctx context.Context, path string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	body, err := s.Client.Discovery().RESTClient().Get().RequestURI(path).MaxRetries(0).DoRaw(ctx)
	if err != nil {
		return nil, fmt.Errorf("GET %s%s: %w", s.Config.Host, path, err)
	}
	return body, nil
}
