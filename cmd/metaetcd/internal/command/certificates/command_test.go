package certificates

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const file = `coordinator: {endpoints: ["https://192.0.2.1:12400", "[2001:db8::1]:12400"]}
members: [{name: ash, endpoints: "ash-0.example.com:12410"}]
spares: [{name: birch, endpoints: "birch:12420"}]
serve: {listen-client-urls: "https://0.0.0.0:2379", advertise-client-urls: "https://etcd.example.com:2379"}
`

// setUp changes to a directory with the file.
func setUp(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.WriteFile("metaetcd.yaml", []byte(file), 0o600))
}

func issue(flags ...string) error {
	cmd := Command()
	cmd.SetArgs(append([]string{"--config=metaetcd.yaml"}, flags...))
	cmd.SetOut(io.Discard)
	cmd.SetErr(io.Discard)
	return cmd.Execute()
}

func leafIn(t *testing.T, folder string) *x509.Certificate {
	pair, err := tls.LoadX509KeyPair("pki/"+folder+"/tls.crt", "pki/"+folder+"/tls.key")
	require.NoError(t, err)
	return pair.Leaf
}

// verify checks the certificate in one folder with the authority in another.
func verify(t *testing.T, folder, truster, host string, usage x509.ExtKeyUsage) error {
	roots, err := tlsutil.NewCertPool([]string{"pki/" + truster + "/ca.crt"})
	require.NoError(t, err)
	_, err = leafIn(t, folder).Verify(x509.VerifyOptions{Roots: roots, DNSName: host, KeyUsages: []x509.ExtKeyUsage{usage}})
	return err
}

const etcd, serve = "metaetcd/clusters", "metaetcd/users"

func TestIssueAndRenew(t *testing.T) {
	setUp(t)
	require.NoError(t, issue("--hosts=balancer"))
	for _, host := range []string{"192.0.2.1", "2001:db8::1", "ash-0.example.com", "birch", "localhost", "balancer"} {
		require.NoError(t, verify(t, etcd, etcd, host, x509.ExtKeyUsageServerAuth))
		require.NoError(t, verify(t, serve, "user", host, x509.ExtKeyUsageServerAuth))
	}
	require.NoError(t, verify(t, serve, "user", "etcd.example.com", x509.ExtKeyUsageServerAuth))
	require.NoError(t, verify(t, etcd, etcd, "", x509.ExtKeyUsageClientAuth))
	require.NoError(t, verify(t, "user", serve, "", x509.ExtKeyUsageClientAuth))
	require.Error(t, verify(t, "user", etcd, "", x509.ExtKeyUsageClientAuth), "a user must not reach an etcd")
	first := leafIn(t, etcd)
	require.WithinDuration(t, time.Now().Add(authorityLife), first.NotAfter, time.Hour)
	keys, _ := filepath.Glob("pki/*/*.key")
	require.Len(t, keys, 3)
	for _, key := range keys {
		info, err := os.Stat(key)
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o600), info.Mode())
	}

	require.NoError(t, os.Rename("pki/authorities", "offline"))
	require.ErrorContains(t, issue(), "is missing: name its directory with --authorities")
	require.NoDirExists(t, "pki/authorities")
	require.NoError(t, issue("--dir=other"))
	require.ErrorContains(t, issue("--authorities=other/authorities"), "does not trust")
	require.True(t, first.Equal(leafIn(t, etcd)))

	require.NoError(t, issue("--authorities=offline", "--days=30"))
	require.WithinDuration(t, time.Now().Add(30*day), leafIn(t, etcd).NotAfter, time.Hour)
	require.Equal(t, first.PublicKey, leafIn(t, etcd).PublicKey)
	require.NoError(t, verify(t, serve, "user", "balancer", x509.ExtKeyUsageServerAuth), "serve keeps its earlier names")
	require.NoError(t, issue("--authorities=offline", "--days=999999999999"))
	require.Equal(t, first.NotAfter, leafIn(t, etcd).NotAfter, "no certificate outlasts its authority")
}

func TestWritesWhereTheFileSays(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.WriteFile("metaetcd.yaml", []byte(`coordinator: {endpoints: "a:1"}
cacert: pki/clusters-ca.crt
cert: pki/clusters.pem
key: pki/clusters.pem
serve: {trusted-ca-file: pki/users-ca.crt, cert-file: pki/serve.pem, key-file: pki/serve.pem}
`), 0o600))
	require.ErrorContains(t, issue("--users=serve"), "two different certificates")
	require.NoError(t, issue())
	require.NoError(t, os.Chmod("pki/serve.pem", 0o640))
	require.NoError(t, issue("--users=tenant"))
	written, _ := filepath.Glob("pki/*.*")
	require.Equal(t, []string{
		"pki/clusters-ca.crt", "pki/clusters.pem", "pki/serve.pem", "pki/tenant.pem", "pki/user.pem", "pki/users-ca.crt",
	}, written)
	for path, want := range map[string]struct {
		name string
		mode os.FileMode
	}{"pki/clusters.pem": {"metaetcd", 0o600}, "pki/serve.pem": {"metaetcd", 0o640}, "pki/tenant.pem": {"tenant", 0o600}} {
		pair, err := tls.LoadX509KeyPair(path, path)
		require.NoError(t, err)
		require.Equal(t, want.name, pair.Leaf.Subject.CommonName)
		info, err := os.Stat(path)
		require.NoError(t, err)
		require.Equal(t, want.mode, info.Mode())
	}
}

func TestBadInputWritesNothing(t *testing.T) {
	setUp(t)
	require.ErrorContains(t, issue("--hosts=etcd:2379"), "without a scheme or a port")
	require.ErrorContains(t, issue("--days=-1"), "negative")
	require.ErrorContains(t, issue("--config="+os.DevNull), "no endpoints")
	require.NoDirExists(t, "pki")
}

func TestReusesTheAuthoritiesOfTheScript(t *testing.T) {
	tier.Set(t, tier.CI)
	tier.Tool(t, "openssl")
	script, err := filepath.Abs("../../../../../deploy/certificates.sh")
	require.NoError(t, err)
	setUp(t)
	out, err := exec.Command(script, "pki", "old").CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NoError(t, issue())
	require.NoError(t, verify(t, etcd, "old", "192.0.2.1", x509.ExtKeyUsageServerAuth))
	require.NoError(t, verify(t, "old", etcd, "old", x509.ExtKeyUsageServerAuth))
}
