// Package threehosts runs the shipped three nodes, or an etcd of three servers, on
// loopback addresses and over TLS.
package threehosts

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

// startTimeout limits the wait for the servers.
const startTimeout = 2 * time.Minute

// Config describes the hosts.
type Config struct {
	Binary              string   // the command; empty: this checkout's
	Dir, CoordinatorDir string   // on a disk, and on a tmpfs
	Settings            string   // is appended to three-hosts.yaml
	Users               []string // get a certificate each, as does "user"

	// SyncDelay is added to each fdatasync of the members and the plain etcd. It needs strace.
	SyncDelay time.Duration
}

// Hosts are three loopback addresses with the shipped three-hosts.yaml and its certificates.
type Hosts struct {
	IPs []string

	binary      string
	syncDelay   time.Duration
	dir, memory string
	running     []*os.Process
}

// New chooses the addresses, and writes the files. The caller must call Remove.
func New(ctx context.Context, cfg Config) (_ *Hosts, err error) {
	h := &Hosts{binary: cfg.Binary, syncDelay: cfg.SyncDelay}
	defer func() {
		if err != nil {
			err = errors.Join(err, h.Remove())
		}
	}()
	if h.dir, err = os.MkdirTemp(cfg.Dir, "metaetcd-hosts-"); err != nil {
		return nil, err
	}
	if h.memory, err = os.MkdirTemp(cfg.CoordinatorDir, "metaetcd-hosts-"); err != nil {
		return nil, err
	}
	if h.binary == "" {
		if h.binary, err = served.Build(ctx, h.dir); err != nil {
			return nil, err
		}
	}
	return h, h.configure(ctx, cfg)
}

// Remove deletes the files and the data.
func (h *Hosts) Remove() error { return errors.Join(os.RemoveAll(h.dir), os.RemoveAll(h.memory)) }

// ConfigFile returns the path of a host's configuration.
func (h *Hosts) ConfigFile(ip string) string { return filepath.Join(h.dir, ip+".yaml") }

func (h *Hosts) pki(name string) string { return filepath.Join(h.dir, "pki", name) }

func (h *Hosts) configure(ctx context.Context, cfg Config) error {
	root, err := upstream.Go(ctx, "", nil, "list", "-m", "-f={{.Dir}}", "github.com/metaetcd/metaetcd")
	if err != nil {
		return err
	}
	shipped, err := os.ReadFile(filepath.Join(strings.TrimSpace(root), "deploy", "systemd", "three-hosts.yaml"))
	if err != nil {
		return err
	}
	subnet := fmt.Sprintf("127.%d.%d.", 1+rand.N(250), rand.N(250)) // unseeded: concurrent runs need different addresses
	h.IPs = []string{subnet + "1", subnet + "2", subnet + "3"}
	for _, ip := range h.IPs {
		text := strings.NewReplacer("host-", subnet, "0.0.0.0", ip).Replace(string(shipped))
		if err := os.WriteFile(h.ConfigFile(ip), []byte(text+cfg.Settings), 0o600); err != nil {
			return err
		}
	}
	issue := exec.CommandContext(ctx, h.binary, "certificates", "--config="+h.ConfigFile(h.IPs[0]),
		"--users="+strings.Join(append([]string{"user"}, cfg.Users...), ","))
	issue.Dir = h.dir
	if output, err := issue.CombinedOutput(); err != nil {
		return fmt.Errorf("metaetcd certificates: %w: %s", err, output)
	}
	return errors.Join(h.linkCoordinators(), h.writeEtcd())
}

// etcd returns the path of the program that runs an etcd server.
func (h *Hosts) etcd() string { return filepath.Join(h.dir, "etcd") }

// writeEtcd writes that program, which delays the syncs of all servers but the coordinator's.
func (h *Hosts) writeEtcd() error {
	const script = `#!/bin/sh
case "$*" in */coordinator*) exec %[1]q etcd "$@" ;; esac
exec %[2]s %[1]q etcd "$@"
`
	return os.WriteFile(h.etcd(), fmt.Appendf(nil, script, h.binary, strings.Join(rig.SlowSyncs(h.syncDelay), " ")), 0o700)
}

// linkCoordinators puts the coordinator's data into memory, as the shipped mount unit does.
func (h *Hosts) linkCoordinators() error {
	for _, ip := range h.IPs {
		data, memory := filepath.Join(h.dir, ip), filepath.Join(h.memory, ip)
		err := errors.Join(os.Mkdir(data, 0o700), os.Mkdir(memory, 0o700), os.Symlink(memory, filepath.Join(data, "coordinator")))
		if err != nil {
			return err
		}
	}
	return nil
}

// nodeArgs returns the command line of a host's node.
func (h *Hosts) nodeArgs(ip string) []string {
	return []string{
		h.binary, "node", "--serve", "--config=" + h.ConfigFile(ip), "--host=" + ip, "--data-dir=" + filepath.Join(h.dir, ip),
		"--etcd=" + h.etcd(),
	}
}

// etcdArgs returns the command line of a host's server of the plain etcd. It has the
// port and the certificates of serve. Like the members, it has no HTTP on that port. Its
// quota is the sum of the three members' quotas.
func (h *Hosts) etcdArgs(ip string) []string {
	peer := func(ip string) string { return "https://" + ip + ":2380" }
	var peers []string
	for _, other := range h.IPs {
		peers = append(peers, other+"="+peer(other))
	}
	return []string{
		h.etcd(), "--name=" + ip, "--data-dir=" + filepath.Join(h.dir, "plain-"+ip), "--log-level=warn",
		"--listen-client-urls=" + ClientURL(ip), "--advertise-client-urls=" + ClientURL(ip),
		"--listen-client-http-urls=https://" + ip + ":0", "--enable-grpc-gateway=false", fmt.Sprint("--quota-backend-bytes=", int64(24<<30)),
		"--cert-file=" + h.pki("serve.pem"), "--key-file=" + h.pki("serve.pem"),
		"--trusted-ca-file=" + h.pki("users-ca.crt"), "--client-cert-auth",
		"--listen-peer-urls=" + peer(ip), "--initial-advertise-peer-urls=" + peer(ip), "--initial-cluster=" + strings.Join(peers, ","),
		"--peer-cert-file=" + h.pki("clusters.pem"), "--peer-key-file=" + h.pki("clusters.pem"),
		"--peer-trusted-ca-file=" + h.pki("clusters-ca.crt"), "--peer-client-cert-auth", "--peer-skip-client-san-verification",
	}
}

// ClientURL returns where users reach a host.
func ClientURL(ip string) string { return "https://" + ip + ":2379" }

// WithEtcd runs the plain etcd until use returns.
func (h *Hosts) WithEtcd(ctx context.Context, use func(context.Context) error) error {
	return h.while(ctx, h.etcdArgs, use)
}

// WithNodes runs the nodes until use returns. It calls use when all their servers vote.
func (h *Hosts) WithNodes(ctx context.Context, use func(context.Context) error) error {
	return h.while(ctx, h.nodeArgs, func(ctx context.Context) error {
		err := Await(ctx, func(ctx context.Context) error {
			return exec.CommandContext(ctx, h.binary, "node", "status", "--config="+h.ConfigFile(h.IPs[0])).Run()
		})
		if err != nil {
			return err
		}
		return use(ctx)
	})
}

// while runs the command on each host until use returns. It fails if one exits before.
func (h *Hosts) while(ctx context.Context, args func(ip string) []string, use func(context.Context) error) error {
	ctx, stop := context.WithCancelCause(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer stop(nil)
	h.running = nil
	for _, ip := range h.IPs {
		var output bytes.Buffer
		argv := args(ip)
		cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
		cmd.Stdout, cmd.Stderr = &output, &output
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
		cmd.WaitDelay = time.Minute
		if err := cmd.Start(); err != nil {
			return err
		}
		h.running = append(h.running, cmd.Process)
		running.Go(func() {
			err := cmd.Wait()
			stop(errors.Join(fmt.Errorf("%s has exited: %s", ip, bytes.TrimSpace(output.Bytes())), err))
		})
	}
	err := use(ctx)
	return errors.Join(err, context.Cause(ctx))
}

// Await repeats a check until it passes, for as long as servers may take to start.
func Await(ctx context.Context, check func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	return syncutil.RetryPolicy{Retryable: func(error) bool { return true }}.Do(ctx, check)
}

// Login is what a user needs to connect.
type Login struct {
	Endpoints []string
	CA, PEM   string // paths; the latter has the certificate and the key
}

// Login returns a user's login for some of the hosts.
func (h *Hosts) Login(user string, ips ...string) Login {
	l := Login{CA: h.pki("users-ca.crt"), PEM: h.pki(user + ".pem")}
	for _, ip := range ips {
		l.Endpoints = append(l.Endpoints, ClientURL(ip))
	}
	return l
}

// Dial returns a client. Without a CA, it uses no TLS. Any options replace the rig's.
func (l Login) Dial(options ...grpc.DialOption) (_ *clientv3.Client, err error) {
	cfg := rig.ClientConfig(l.Endpoints[0])
	cfg.Endpoints = l.Endpoints
	if len(options) > 0 {
		cfg.DialOptions = options
	}
	if l.CA != "" {
		files := transport.TLSInfo{TrustedCAFile: l.CA, CertFile: l.PEM, KeyFile: l.PEM}
		if cfg.TLS, err = files.ClientConfig(); err != nil {
			return nil, err
		}
	}
	return clientv3.New(cfg)
}
