package controlplane

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"k8s.io/client-go/kubernetes"
)

const kubeconfig = `apiVersion: v1
kind: Config
current-context: plane
contexts: [{name: plane, context: {cluster: plane, user: admin}}]
clusters: [{name: plane, cluster: {server: "https://%s", certificate-authority: %q}}]
users: [{name: admin, user: {token: %q}}]
`

// Controllers are kube-controller-manager and kube-scheduler. They reach the
// API servers through a load balancer, which prefers the first server that
// accepts connections. Either exits when it loses its leadership, and is then
// restarted, as a kubelet would do.
type Controllers struct {
	// Client uses the same load balancer.
	Client kubernetes.Interface

	restarts atomic.Int64
	cancel   context.CancelFunc
	wg       sync.WaitGroup
}

// StartControllers starts the controllers. The first server must be running.
func (p *Plane) StartControllers(ctx context.Context, bin *Binaries) (_ *Controllers, err error) {
	server, err := p.Servers[0].Client.Discovery().ServerVersion()
	if err != nil {
		return nil, err
	}
	ln, err := net.Listen("tcp", net.JoinHostPort(loopback, "0"))
	if err != nil {
		return nil, err
	}
	c := &Controllers{}
	ctx, c.cancel = context.WithCancel(ctx)
	defer func() {
		if err != nil {
			c.Stop()
		}
	}()
	c.wg.Go(func() { p.balance(ctx, ln) })
	if c.Client, err = kubernetes.NewForConfig(p.clientConfig(ln.Addr().String())); err != nil {
		return nil, err
	}
	if err := p.WriteKubeconfig(p.Kubeconfig(), ln.Addr().String()); err != nil {
		return nil, err
	}
	for name, flags := range map[string][]string{
		"kube-controller-manager": {
			"--flex-volume-plugin-dir=" + p.file("plugins"), // it creates this directory
			"--root-ca-file=" + p.file("serving.crt"),
		},
		"kube-scheduler": nil,
	} {
		binary, err := bin.Stock(name)
		if err != nil {
			return nil, err
		}
		if err := checkSkew(binary, server.GitVersion); err != nil {
			return nil, err
		}
		argv := append([]string{binary, "--kubeconfig=" + p.Kubeconfig(), "--bind-address=" + loopback, "--secure-port=0"}, flags...)
		c.wg.Go(func() { c.supervise(ctx, filepath.Join(p.logs, name+".log"), argv) })
	}
	return c, nil
}

func (c *Controllers) supervise(ctx context.Context, log string, argv []string) {
	for {
		if p, err := StartProcess(log, argv); err == nil {
			_ = p.Wait(ctx)
			p.Kill()
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Second):
			c.restarts.Add(1)
		}
	}
}

// Restarts returns how often a controller has exited or failed to start.
func (c *Controllers) Restarts() int { return int(c.restarts.Load()) }

// Stop ends the controllers and the load balancer.
func (c *Controllers) Stop() {
	c.cancel()
	c.wg.Wait()
}

// balance forwards the connections of ln until ctx ends.
func (p *Plane) balance(ctx context.Context, ln net.Listener) {
	var wg sync.WaitGroup
	defer wg.Wait()
	context.AfterFunc(ctx, func() { _ = ln.Close() })
	for {
		client, err := ln.Accept()
		if err != nil {
			return
		}
		wg.Go(func() {
			defer func() { _ = client.Close() }()
			server, err := p.dial(ctx)
			if err != nil {
				return
			}
			hangUp := func() { _ = errors.Join(client.Close(), server.Close()) }
			defer context.AfterFunc(ctx, hangUp)()
			wg.Go(func() {
				_, _ = io.Copy(server, client)
				hangUp()
			})
			_, _ = io.Copy(client, server)
			hangUp()
		})
	}
}

func (p *Plane) dial(ctx context.Context) (conn net.Conn, err error) {
	var d net.Dialer
	for _, s := range p.Servers {
		if conn, err = d.DialContext(ctx, "tcp", s.address); err == nil {
			break
		}
	}
	return conn, err
}

// Kubeconfig returns the path of an administrator's file. It works while the controllers run.
func (p *Plane) Kubeconfig() string { return p.file("kubeconfig") }

// WriteKubeconfig writes an administrator's file for the API server at IP:PORT.
func (p *Plane) WriteKubeconfig(path, address string) error {
	return os.WriteFile(path, fmt.Appendf(nil, kubeconfig, address, p.file("serving.crt"), p.token), 0o600)
}
