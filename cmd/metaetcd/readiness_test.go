package main

import (
	"errors"
	"io"
	"net/http"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/port"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// Probes use a port without TLS, and must notice when the clients' port refuses everyone.
func TestReadinessIncludesClientTLS(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	dir := t.TempDir()
	files := makeCertificates(t, dir)
	probes, err := port.FreeAddress()
	require.NoError(t, err)
	startServing(t, append(flagsOf(cluster), "serve", "--listen-client-urls=https://127.0.0.1:0", "--listen-metrics-urls=http://"+probes,
		"--trusted-ca-file="+files.ca, "--cert-file="+files.cert, "--key-file="+files.key)...)
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	expect := func(path string, code int, text string) {
		t.Helper()
		resp, err := client.Get("http://" + probes + path)
		require.NoError(t, err)
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, errors.Join(err, resp.Body.Close()))
		require.Equal(t, code, resp.StatusCode, "%s: %s", path, body)
		require.Contains(t, string(body), text)
	}
	for _, damage := range []func() error{
		func() error { return os.Remove(files.key) },
		func() error { return os.Rename(makeCertificates(t, t.TempDir()).key, files.key) },
		func() error { return os.Truncate(files.cert, 10) },
		func() error { return os.Truncate(files.ca, 0) },
	} {
		require.NoError(t, damage())
		expect("/metrics", http.StatusOK, "\nmetaetcd_serve_client_tls_up 0")
		expect("/readyz", http.StatusServiceUnavailable, "[-]client_tls failed")
		expect("/health", http.StatusServiceUnavailable, "-file")
		expect("/readyz?exclude=client_tls", http.StatusOK, "ok")
		expect("/livez", http.StatusOK, "ok")

		makeCertificates(t, dir)
		expect("/metrics", http.StatusOK, "\nmetaetcd_serve_client_tls_up 1")
		expect("/readyz", http.StatusOK, "ok")
		expect("/readyz/client_tls", http.StatusOK, "ok")
	}
}
