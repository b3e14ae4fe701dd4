package deploy

import (
	"context"
	"crypto/tls"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/port"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// certificatesScript runs deploy/certificates.sh.
func certificatesScript(t *testing.T, args ...string) (output string, err error) {
	tier.Tool(t, "openssl")
	args = append([]string{"../../deploy/certificates.sh"}, args...)
	out, err := exec.CommandContext(t.Context(), "sh", args...).CombinedOutput()
	return string(out), err
}

func certificateIn(dir string) transport.TLSInfo {
	return transport.TLSInfo{
		TrustedCAFile: filepath.Join(dir, "ca.crt"),
		CertFile:      filepath.Join(dir, "tls.crt"),
		KeyFile:       filepath.Join(dir, "tls.key"),
	}
}

func TestCertificatesAreValidForTheirHosts(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	pki, long := t.TempDir(), strings.Repeat("long.", 15)+"example"
	out, err := certificatesScript(t, pki, "10.0.0.1", "fd00::1", "ash=10.0.0.2,*.ash.example", long, "metaetcd=10.0.0.9")
	require.NoError(t, err, out)
	for folder, hosts := range map[string][]string{
		"10.0.0.1":       {"10.0.0.1", "localhost", "127.0.0.1"},
		"fd00::1":        {"fd00::1"},
		"ash":            {"ash", "10.0.0.2", "a.ash.example"},
		long:             {long},
		"metaetcd/users": {"metaetcd", "10.0.0.9"},
	} {
		files := certificateIn(filepath.Join(pki, folder))
		cert, err := tls.LoadX509KeyPair(files.CertFile, files.KeyFile)
		require.NoError(t, err)
		for _, host := range hosts {
			require.NoError(t, cert.Leaf.VerifyHostname(host))
		}
	}
}

func TestCertificatesRejectBadNames(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	for name, want := range map[string]string{
		"ash:2379":          "without a port",
		"https://ash":       "neither a host name nor an IP address",
		"../ash":            "neither a host name nor an IP address",
		"ash,birch":         "cannot be named",
		"user":              "cannot be named",
		"ash=10.0.0.1:2379": "without a port",
	} {
		pki := filepath.Join(t.TempDir(), "pki")
		out, err := certificatesScript(t, pki, "cedar", name)
		require.Error(t, err, name)
		require.Contains(t, out, want, name)
		require.NoDirExists(t, pki, name)
	}
	out, err := certificatesScript(t, t.TempDir(), "10.0.0.256")
	require.Error(t, err)
	require.Contains(t, out, "10.0.0.256")
}

// With the authorities offline, a new name must not get a certificate from a new one.
func TestCertificatesNeedTheirAuthority(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	pki := t.TempDir()
	out, err := certificatesScript(t, pki, "ash")
	require.NoError(t, err, out)
	require.NoDirExists(t, filepath.Join(pki, "authorities"), "the folder is copied to the hosts")
	authorities, offline := pki+"-authorities", filepath.Join(t.TempDir(), "offline")
	require.NoError(t, os.Rename(authorities, offline))
	out, err = certificatesScript(t, pki, "birch")
	require.Error(t, err)
	require.Contains(t, out, "but not their CA")
	require.NoDirExists(t, authorities)
	require.NoDirExists(t, filepath.Join(pki, "birch"))

	require.NoError(t, os.Rename(offline, authorities))
	out, err = certificatesScript(t, pki+"/", "birch")
	require.NoError(t, err, out)

	require.NoError(t, os.Rename(authorities, filepath.Join(pki, "authorities"))) // as release 0.5 had it
	out, err = certificatesScript(t, pki, "cedar")
	require.NoError(t, err, out)
	require.NoDirExists(t, authorities)
}

// Three servers form a cluster whose peers require certificates.
func TestCertificatesWorkBetweenPeers(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	pki, names := t.TempDir(), []string{"ash-0", "ash-1", "ash-2"}
	out, err := certificatesScript(t, append([]string{pki}, names...)...)
	require.NoError(t, err, out)
	var peers, initial, endpoints []string
	for i, name := range names {
		peers, endpoints = append(peers, freeURL(t)), append(endpoints, freeURL(t))
		initial = append(initial, name+"="+peers[i])
	}
	for i, name := range names {
		files := certificateIn(filepath.Join(pki, name))
		args := []string{
			"--name=" + name, "--data-dir=" + t.TempDir(), "--initial-cluster=" + strings.Join(initial, ","),
			"--listen-peer-urls=" + peers[i], "--initial-advertise-peer-urls=" + peers[i],
			"--listen-client-urls=" + endpoints[i], "--advertise-client-urls=" + endpoints[i], "--unsafe-no-fsync",
		}
		for _, prefix := range []string{"--", "--peer-"} {
			args = append(args, prefix+"client-cert-auth", prefix+"trusted-ca-file="+files.TrustedCAFile,
				prefix+"cert-file="+files.CertFile, prefix+"key-file="+files.KeyFile)
		}
		startEtcd(t, args)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	clientTLS, err := certificateIn(filepath.Join(pki, "metaetcd", "clusters")).ClientConfig()
	require.NoError(t, err)
	for _, endpoint := range endpoints {
		cli, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, TLS: clientTLS, Logger: zap.NewNop()})
		require.NoError(t, err)
		_, err = cli.Get(ctx, "k") // needs a quorum
		require.NoError(t, err)
		require.NoError(t, cli.Close())
	}
}

// startEtcd runs this binary as an etcd until the test ends; see
// metaetcdtest.ServeProcess.
func startEtcd(t *testing.T, flags []string) {
	self, err := os.Executable()
	require.NoError(t, err)
	cmd := exec.CommandContext(t.Context(), self, flags...)
	cmd.Env, cmd.Stderr = append(cmd.Environ(), "METAETCDTEST_SERVE=1"), t.Output()
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
}

func freeURL(t *testing.T) string {
	t.Helper()
	address, err := port.FreeAddress()
	require.NoError(t, err)
	return "https://" + address
}
