package main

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

	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

// hosts are three loopback addresses with the shipped three-hosts.yaml and its certificates.
type hosts struct {
	binary      string
	dir, memory string // on a disk, and on a tmpfs
	ips         []string
}

func (h *hosts) config(ip string) string { return filepath.Join(h.dir, ip+".yaml") }
func (h *hosts) pki(name string) string  { return filepath.Join(h.dir, "pki", name) }

// configure chooses the addresses, and writes the files.
func (h *hosts) configure(ctx context.Context) error {
	root, err := upstream.Go(ctx, "", nil, "list", "-m", "-f={{.Dir}}", "github.com/metaetcd/metaetcd")
	if err != nil {
		return err
	}
	shipped, err := os.ReadFile(filepath.Join(strings.TrimSpace(root), "deploy", "systemd", "three-hosts.yaml"))
	if err != nil {
		return err
	}
	subnet := fmt.Sprintf("127.%d.%d.", 1+rand.N(250), rand.N(250)) // unseeded: concurrent runs need different addresses
	h.ips = []string{subnet + "1", subnet + "2", subnet + "3"}
	for _, ip := range h.ips {
		text := strings.NewReplacer("host-", subnet, "0.0.0.0", ip).Replace(string(shipped))
		if err := os.WriteFile(h.config(ip), []byte(text), 0o600); err != nil {
			return err
		}
	}
	issue := exec.CommandContext(ctx, h.binary, "certificates", "--config="+h.config(h.ips[0]))
	issue.Dir = h.dir
	if output, err := issue.CombinedOutput(); err != nil {
		return fmt.Errorf("metaetcd certificates: %w: %s", err, output)
	}
	return h.linkCoordinators()
}

// linkCoordinators puts the coordinator's data into memory, as the shipped mount unit does.
func (h *hosts) linkCoordinators() error {
	for _, ip := range h.ips {
		data, memory := filepath.Join(h.dir, ip), filepath.Join(h.memory, ip)
		err := errors.Join(os.Mkdir(data, 0o700), os.Mkdir(memory, 0o700), os.Symlink(memory, filepath.Join(data, "coordinator")))
		if err != nil {
			return err
		}
	}
	return nil
}

// nodeArgs returns the arguments for a host's node.
func (h *hosts) nodeArgs(ip string) []string {
	return []string{"node", "--serve", "--config=" + h.config(ip), "--host=" + ip, "--data-dir=" + filepath.Join(h.dir, ip)}
}

// etcdArgs returns the arguments for a host's server of the plain etcd. It has the
// port and the certificates of serve and, like the members, no HTTP on that port.
func (h *hosts) etcdArgs(ip string) []string {
	peer := func(ip string) string { return "https://" + ip + ":2380" }
	var peers []string
	for _, other := range h.ips {
		peers = append(peers, other+"="+peer(other))
	}
	return []string{
		"etcd", "--name=" + ip, "--data-dir=" + filepath.Join(h.dir, "plain-"+ip), "--log-level=warn",
		"--listen-client-urls=" + clientURL(ip), "--advertise-client-urls=" + clientURL(ip),
		"--listen-client-http-urls=https://" + ip + ":0", "--enable-grpc-gateway=false",
		"--cert-file=" + h.pki("serve.pem"), "--key-file=" + h.pki("serve.pem"),
		"--trusted-ca-file=" + h.pki("users-ca.crt"), "--client-cert-auth",
		"--listen-peer-urls=" + peer(ip), "--initial-advertise-peer-urls=" + peer(ip), "--initial-cluster=" + strings.Join(peers, ","),
		"--peer-cert-file=" + h.pki("clusters.pem"), "--peer-key-file=" + h.pki("clusters.pem"),
		"--peer-trusted-ca-file=" + h.pki("clusters-ca.crt"), "--peer-client-cert-auth", "--peer-skip-client-san-verification",
	}
}

func clientURL(ip string) string { return "https://" + ip + ":2379" }

// while runs the command on each host until use returns. It fails if one exits before.
func (h *hosts) while(ctx context.Context, args func(ip string) []string, use func(context.Context) error) error {
	ctx, stop := context.WithCancelCause(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer stop(nil)
	for _, ip := range h.ips {
		running.Go(func() {
			cmd := exec.CommandContext(ctx, h.binary, args(ip)...)
			cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
			cmd.WaitDelay = time.Minute
			output, err := cmd.CombinedOutput()
			stop(errors.Join(fmt.Errorf("%s has exited: %s", ip, bytes.TrimSpace(output)), err))
		})
	}
	err := use(ctx)
	return errors.Join(err, context.Cause(ctx))
}

// dial returns a user's client of a host.
func (h *hosts) dial(_ context.Context, ip string) (_ client, err error) {
	cfg := rig.ClientConfig(clientURL(ip))
	user := transport.TLSInfo{TrustedCAFile: h.pki("users-ca.crt"), CertFile: h.pki("user.pem"), KeyFile: h.pki("user.pem")}
	if cfg.TLS, err = user.ClientConfig(); err != nil {
		return nil, err
	}
	return clientv3.New(cfg)
}
