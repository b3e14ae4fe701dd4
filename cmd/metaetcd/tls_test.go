package main

import (
	"context"
	"crypto/tls"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// TestMutualTLS uses client certificates both from clients to the server and
// from the server to the clusters.
func TestMutualTLS(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	inner, dir := makeCertificates(t, t.TempDir()), t.TempDir()
	outer := makeCertificates(t, dir)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		cfg.ListenClientUrls[0].Scheme = "https"
		cfg.ClientTLSInfo = transport.TLSInfo{CertFile: inner.cert, KeyFile: inner.key, TrustedCAFile: inner.ca, ClientCertAuth: true}
	}))
	args := []string{
		"serve", "--listen-client-urls=https://127.0.0.1:0", "--name=proxy",
		"--cacert=" + inner.ca, "--cert=" + inner.cert, "--key=" + inner.key,
		"--trusted-ca-file=" + outer.ca, "--cert-file=" + outer.cert, "--key-file=" + outer.key,
	}
	for _, flag := range flagsOf(cluster) {
		args = append(args, strings.ReplaceAll(flag, "http://", "https://"))
	}
	server := startServing(t, args...)
	own := func(c certificateFiles) []string {
		return []string{"--cacert=" + c.ca, "--cert=" + c.cert, "--key=" + c.key}
	}
	ctl := newEtcdctl(t, server.url, own(outer)...)
	t.Run("keys", func(t *testing.T) { keys(t, ctl) })
	t.Run("watch", func(t *testing.T) { watch(t, ctl) })
	t.Run("leases and locks", func(t *testing.T) { leases(t, ctl) })
	t.Run("maintenance", func(t *testing.T) { maintenance(t, ctl, server.url) })

	client := func(c certificateFiles) *http.Client {
		cfg, err := transport.TLSInfo{TrustedCAFile: c.ca, CertFile: c.cert, KeyFile: c.key}.ClientConfig()
		require.NoError(t, err)
		tr := &http.Transport{TLSClientConfig: cfg, ForceAttemptHTTP2: true, DisableKeepAlives: true}
		return &http.Client{Transport: tr}
	}
	t.Run("clients without a certificate", func(t *testing.T) {
		quick := newEtcdctl(t, server.url, "--cacert="+outer.ca, "--command-timeout=2s")
		_, err := quick.try("", "get", "/")
		require.Error(t, err)
		bare := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
		_, err = bare.Get(server.url + "/health") //nolint:bodyclose // there is none
		require.Error(t, err)
	})
	t.Run("renewed certificates", func(t *testing.T) {
		next, stop := ctl.stream("watch", "/renewed", "--rev", revisionOf(t, ctl.run("put", "/renewed", "no", "-w", "json")))
		defer stop()
		for _, want := range []string{"PUT", "/renewed", "no"} {
			// its connection is established, and survives
			require.Equal(t, want, next())
		}
		old, err := tls.LoadX509KeyPair(outer.cert, outer.key)
		require.NoError(t, err)
		require.Equal(t, outer, makeCertificates(t, dir), "the files are the same")

		ctl.run("put", "/renewed", "yes")
		require.Equal(t, "PUT", next())
		resp, err := client(outer).Get(server.url + "/health")
		require.NoError(t, err)
		require.Equal(t, http.StatusOK, resp.StatusCode)
		require.NoError(t, resp.Body.Close())
		withOld := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{Certificates: []tls.Certificate{old}, InsecureSkipVerify: true}}}
		_, err = withOld.Get(server.url + "/health") //nolint:bodyclose // there is none
		require.Error(t, err)
	})
}

// A running process picks up a new CA from the same file when the clusters
// change their certificates.
func TestCARotation(t *testing.T) {
	tier.Set(t, tier.CI)
	dir := t.TempDir()
	files := makeCertificates(t, dir)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		cfg.ListenClientUrls[0].Scheme = "https"
		cfg.ClientTLSInfo = transport.TLSInfo{CertFile: files.cert, KeyFile: files.key}
	}))
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	flags := connect.AddFlags(fs)
	require.NoError(t, fs.Parse([]string{"--cacert=" + files.ca, "--coordinator=https://" + cluster.Coordinator.Endpoint(), "--member=m=https://" + cluster.Members[0].Endpoint()}))
	clusters, err := flags.Dial(t.Context(), zap.NewNop())
	require.NoError(t, err)
	defer func() { require.NoError(t, clusters.Close()) }()
	ping := func(within time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), within)
		defer cancel()
		_, err := clusters.Coordinator.Get(ctx, "k")
		return err
	}
	require.NoError(t, ping(30*time.Second))
	cluster.Coordinator.Stop()
	makeCertificates(t, dir)
	cluster.Coordinator.Start()
	require.NoError(t, ping(30*time.Second))

	other, err := os.ReadFile(makeCertificates(t, t.TempDir()).ca)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(files.ca, other, 0o600))
	cluster.Coordinator.Stop()
	cluster.Coordinator.Start()
	require.Error(t, ping(3*time.Second), "servers are not verified")
}
