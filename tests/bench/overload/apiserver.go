//go:build linux

package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/threehosts"
)

const (
	apiServerCommand = "kube-apiserver"
	apiServerPort    = "6443"

	// The list has a namespace of its own, because the puts create objects.
	written = "/api/v1/namespaces/kube-public/configmaps"
	listed  = "/api/v1/namespaces/kube-node-lease/configmaps"
)

// apiServer is a tenant's kube-apiserver. It has no watch cache, so that each
// request reaches the store.
type apiServer struct {
	cmd             *exec.Cmd
	dir, url, token string
	client          *http.Client
}

// startAPIServer starts a server whose prefix is its user's name. The caller must call stop.
func startAPIServer(ctx context.Context, parent, ip, user string, store threehosts.Login) (_ *apiServer, err error) {
	s := &apiServer{url: "https://" + ip + ":" + apiServerPort, token: rand.Text()}
	if s.dir, err = os.MkdirTemp(parent, "metaetcd-apiserver-"); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.RemoveAll(s.dir))
		}
	}()
	tokens := filepath.Join(s.dir, "tokens.csv")
	if err := os.WriteFile(tokens, []byte(s.token+",admin,admin,system:masters\n"), 0o600); err != nil {
		return nil, err
	}
	log, err := os.Create(filepath.Join(s.dir, "log"))
	if err != nil {
		return nil, err
	}
	defer func() { _ = log.Close() }()
	s.cmd = exec.CommandContext(ctx, apiServerCommand,
		"--etcd-servers="+strings.Join(store.Endpoints, ","), "--etcd-prefix=/"+user, "--etcd-compaction-interval=0",
		"--etcd-cafile="+store.CA, "--etcd-certfile="+store.PEM, "--etcd-keyfile="+store.PEM, "--watch-cache=false",
		"--bind-address="+ip, "--advertise-address="+ip, "--secure-port="+apiServerPort, "--cert-dir="+s.dir,
		"--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.0.0.0/24",
		"--token-auth-file="+tokens, "--authorization-mode=RBAC", "--service-account-issuer="+s.url,
		"--service-account-key-file="+store.PEM, "--service-account-signing-key-file="+store.PEM)
	s.cmd.Stdout, s.cmd.Stderr = log, log
	return s, s.cmd.Start()
}

func (s *apiServer) stop() error {
	_ = s.cmd.Process.Kill()
	_ = s.cmd.Wait() // It reports the signal.
	return os.RemoveAll(s.dir)
}

// awaitReady trusts the certificate that the server writes when it starts.
func (s *apiServer) awaitReady(ctx context.Context) error {
	err := threehosts.Await(ctx, func(ctx context.Context) error {
		certificate, err := os.ReadFile(filepath.Join(s.dir, "apiserver.crt"))
		if err != nil {
			return err
		}
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(certificate)
		s.client = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true}}
		return s.request(ctx, http.MethodGet, "/readyz", "")
	})
	if err != nil {
		const tail = 2000
		log, _ := os.ReadFile(filepath.Join(s.dir, "log"))
		return fmt.Errorf("%w; its log ends with: %s", err, log[max(len(log)-tail, 0):])
	}
	return nil
}

// request returns after the first line of the response. That is a whole object or
// list, or a watch's first event.
func (s *apiServer) request(ctx context.Context, method, path, body string) error {
	req, err := http.NewRequestWithContext(ctx, method, s.url+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Header = http.Header{"Authorization": {"Bearer " + s.token}, "Content-Type": {"application/json"}}
	resp, err := s.client.Do(req)
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()
	line, err := bufio.NewReader(resp.Body).ReadString('\n')
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if resp.StatusCode >= http.StatusBadRequest || strings.HasPrefix(line, `{"type":"ERROR"`) {
		return fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, line)
	}
	return nil
}

func (s *apiServer) create(ctx context.Context, path, metadata, value string) error {
	return s.request(ctx, http.MethodPost, path, fmt.Sprintf(`{"metadata": {%s}, "data": {"value": %q}}`, metadata, value))
}

// probes returns the quiet client's calls, by name, as requests for ConfigMaps.
// Kubernetes has no counterpart to the lock.
func (s *apiServer) probes(ctx context.Context) (map[string]call, error) {
	err := each(smallKeys, func(i int) error {
		return s.create(ctx, listed, fmt.Sprintf(`"name": "listed-%d"`, i), strings.Repeat("x", listValue))
	})
	return map[string]call{
		putProbe.name: func(ctx context.Context, _ *clientv3.Client, _ int) error {
			return s.create(ctx, written, `"generateName": "put-"`, "value")
		},
		listProbe.name: func(ctx context.Context, _ *clientv3.Client, _ int) error {
			return s.request(ctx, http.MethodGet, listed, "")
		},
		watchProbe.name: func(ctx context.Context, _ *clientv3.Client, _ int) error {
			return s.request(ctx, http.MethodGet, listed+"?watch=true&fieldSelector=metadata.name=listed-0", "")
		},
	}, err
}
