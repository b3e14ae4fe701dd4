package certificates

import (
	"crypto/tls"
	"crypto/x509"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
)

const file = `coordinator: {endpoints: ["https://192.0.2.1:12400", "[2001:db8::1]:12400"]}
members: [{name: ash, endpoints: "ash-0.example.com:12410"}]
spares: [{name: birch, endpoints: "birch:12420"}]
serve: {listen-client-urls: "https://0.0.0.0:2379", advertise-client-urls: "https://etcd.example.com:2379"}
`

// setUp changes to a directory with the file.
func setUp(t *testing.T) { setUpWith(t, file) }

func setUpWith(t *testing.T, text string) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.WriteFile("metaetcd.yaml", []byte(text), 0o600))
}

// call runs the command, and returns all that it prints.
func call(args ...string) (string, error) {
	var out strings.Builder
	cmd := Command()
	cmd.SilenceUsage = true
	cmd.SetArgs(append([]string{"--config=metaetcd.yaml"}, args...))
	cmd.SetIn(strings.NewReader(""))
	cmd.SetOut(&out)
	cmd.SetErr(&out)
	err := cmd.Execute()
	return out.String(), err
}

func issue(args ...string) error {
	_, err := call(args...)
	return err
}

func succeed(t *testing.T, args ...string) string {
	t.Helper()
	out, err := call(args...)
	require.NoError(t, err, out)
	return out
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
	keys, _ := filepath.Glob("pki-authorities/*.key")
	keys = append(keys, "pki/user/tls.key")
	require.Len(t, keys, 3)
	for _, key := range keys {
		info, err := os.Stat(key)
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o600), info.Mode())
	}

	require.NoError(t, os.Rename("pki-authorities", "offline"))
	require.ErrorContains(t, issue(), "is missing: name its directory with --authorities")
	require.NoDirExists(t, "pki-authorities")
	require.NoError(t, issue("--dir=other"))
	require.ErrorContains(t, issue("--authorities=other-authorities"), "does not trust")
	require.True(t, first.Equal(leafIn(t, etcd)))

	require.NoError(t, issue("--authorities=offline", "--days=30"))
	require.WithinDuration(t, time.Now().Add(30*day), leafIn(t, etcd).NotAfter, time.Hour)
	require.Equal(t, first.PublicKey, leafIn(t, etcd).PublicKey)
	require.NoError(t, verify(t, serve, "user", "balancer", x509.ExtKeyUsageServerAuth), "serve keeps its earlier names")
	require.NoError(t, issue("--authorities=offline", "--days=999999999999"))
	require.Equal(t, first.NotAfter, leafIn(t, etcd).NotAfter, "no certificate outlasts its CA")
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
	require.NoDirExists(t, "pki-authorities")

	require.NoError(t, issue())
	require.NoError(t, os.WriteFile("pki/user/tls.key", []byte("no key"), 0o600))
	before := filesIn(t, ".")
	require.ErrorContains(t, issue(), "pki/user/tls.key holds no private key")
	require.Equal(t, before, filesIn(t, "."))
}

// Users copy pki as a whole.
func TestKeysOfAuthoritiesAreNotInTheCopiedDirectory(t *testing.T) {
	setUp(t)
	require.Contains(t, succeed(t, "--dir=pki/"), "Copy pki/ to every host. Keep pki-authorities offline")
	for _, name := range []string{"clusters", "users"} {
		key, err := os.ReadFile("pki-authorities/" + name + ".key")
		require.NoError(t, err)
		for path, text := range filesIn(t, "pki") {
			require.NotContains(t, text, string(key), path)
		}
	}

	require.NoError(t, os.Rename("pki-authorities", "pki/authorities")) // as release 0.5 had it
	require.Contains(t, succeed(t), "warning: pki/authorities holds the keys of the CAs")
	require.NoDirExists(t, "pki-authorities")
	require.NoError(t, verify(t, "user", serve, "", x509.ExtKeyUsageClientAuth))

	here, err := os.Getwd()
	require.NoError(t, err)
	require.Equal(t, here+"-authorities", besideDir("."))
}

func TestRenewalKeepsAllAsItIs(t *testing.T) {
	for name, layout := range map[string]string{"folders": file, "single files": singleFiles("a:1", "b:2")} {
		t.Run(name, func(t *testing.T) {
			setUpWith(t, layout)
			succeed(t, "--users=root,acme", "--hosts=balancer", "--days=30")
			first := leavesOf(t)
			require.Len(t, first, 4)
			renew := func(days time.Duration, flags ...string) {
				before := leavesOf(t)
				succeed(t, flags...)
				after := leavesOf(t)
				require.Len(t, after, len(first))
				for path, c := range after {
					require.NotEqual(t, before[path].SerialNumber, c.SerialNumber, path)
					require.WithinDuration(t, time.Now().Add(days*day), c.NotAfter, time.Hour, path)
					require.Equal(t, first[path].Subject, c.Subject, path)
					require.Equal(t, first[path].DNSNames, c.DNSNames, path)
					require.Equal(t, first[path].IPAddresses, c.IPAddresses, path)
					require.Equal(t, first[path].ExtKeyUsage, c.ExtKeyUsage, path)
					require.Equal(t, first[path].PublicKey, c.PublicKey, path)
				}
			}
			renew(30)
			renew(365, "--days=365")
			renew(365)
			renew(3650, "--days=0")
			renew(3650)

			succeed(t, "--days=7")
			succeed(t, "--users=globex")
			require.Len(t, leavesOf(t), 5)
			for path, c := range leavesOf(t) {
				require.WithinDuration(t, time.Now().Add(7*day), c.NotAfter, time.Hour, path)
			}
		})
	}
}

// serve's certificate may be from a public authority, while its users' are from ours.
func TestRenewalLeavesForeignCertificatesAlone(t *testing.T) {
	setUpWith(t, singleFiles("a:1", "b:2"))
	succeed(t)
	public := makeAuthority(t, "public", nil, nil)
	trustAlso(t, "pki/users-ca.crt", public)
	var out changes
	for _, path := range []string{"pki/serve.pem", "pki/guest.pem"} {
		l := leaf{Cert: path, Key: path, usages: []x509.ExtKeyUsage{forServers}}
		require.NoError(t, l.issue(public, public.end(), &out))
	}
	require.NoError(t, out.apply())
	before := filesIn(t, "pki")
	require.Contains(t, succeed(t), "warning: pki/serve.pem is not renewed")
	after := filesIn(t, "pki")
	require.Equal(t, before["pki/serve.pem"], after["pki/serve.pem"])
	require.Equal(t, before["pki/guest.pem"], after["pki/guest.pem"])
	require.NotEqual(t, before["pki/user.pem"], after["pki/user.pem"])
}

func TestIntermediateAuthorities(t *testing.T) {
	setUpWith(t, singleFiles("etcd.corp.example:1", "etcd.corp.example:2"))
	root := makeAuthority(t, "root", nil, nil)
	limited := func(c *x509.Certificate) { c.PermittedDNSDomains = []string{"corp.example"} }
	upper := makeAuthority(t, "upper", root, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(200 * day) })
	makeAuthority(t, "pki-authorities/clusters", root, limited)
	makeAuthority(t, "pki-authorities/users", upper, nil)
	require.ErrorContains(t, issue("--hosts=elsewhere.example"), "may not sign it")
	require.NoDirExists(t, "pki")
	succeed(t)

	for path, usage := range map[string]x509.ExtKeyUsage{"clusters.pem": forServers, "serve.pem": forServers, "user.pem": forClients} {
		require.NoError(t, verifyFile(t, "pki/"+path, "root.crt", usage), "a client that trusts only the root")
	}
	require.NoError(t, verifyFile(t, "pki/serve.pem", "pki/users-ca.crt", forServers))
	require.Error(t, verifyFile(t, "pki/user.pem", "pki/clusters-ca.crt", forClients), "the members must not trust the root")
	require.Equal(t, upper.end(), leavesOf(t)["pki/serve.pem"].NotAfter)

	for _, path := range []string{"pki/users-ca.crt", "pki/clusters-ca.crt"} {
		require.NotContains(t, succeed(t), "warning")
		require.NoError(t, os.WriteFile(path, encode(root.certificate()), 0o600))
	}
	require.Contains(t, succeed(t), "warning: pki/clusters-ca.crt trusts the CA of the users too")
}

func TestCopyInTheWorkingDirectoryIsLeftAlone(t *testing.T) {
	setUpWith(t, singleFiles("a:1", "b:2"))
	succeed(t)
	etc := t.TempDir()
	require.NoError(t, os.CopyFS(etc, os.DirFS(".")))
	config := "--config=" + etc + "/metaetcd.yaml"
	before := filesIn(t, ".")
	for _, name := range []string{"/pki/serve.pem", "/pki/clusters.pem"} {
		require.NoError(t, os.Remove(etc+name))
		out := succeed(t, config)
		require.FileExists(t, etc+name)
		require.Contains(t, out, name+" is a new file")
	}
	require.ErrorContains(t, issue(config, "--new-key=pki/serve.pem"), "is not the key of a certificate")
	require.NoError(t, os.RemoveAll(etc+"/pki"))
	require.ErrorContains(t, issue(config), "is in the working directory, but not in")
	require.Equal(t, before, filesIn(t, "."))

	succeed(t, config, "--dir=pki")
	require.NotEqual(t, before["pki/serve.pem"], filesIn(t, ".")["pki/serve.pem"])
	require.NoDirExists(t, etc+"/pki")
}

func TestNewKeyKeepsTheNames(t *testing.T) {
	setUpWith(t, singleFiles("a:1", "b:2"))
	succeed(t, "--hosts=balancer")
	before := leavesOf(t)
	succeed(t, "--new-key=pki/serve.pem")
	after := leavesOf(t)
	require.NotEqual(t, before["pki/serve.pem"].PublicKey, after["pki/serve.pem"].PublicKey)
	require.Contains(t, after["pki/serve.pem"].DNSNames, "balancer")
	require.Equal(t, before["pki/clusters.pem"].PublicKey, after["pki/clusters.pem"].PublicKey)
}

// The manual removes a host name by deleting the servers' certificates.
func TestIssuingDeletedCertificatesGrantsNothingMore(t *testing.T) {
	for name, c := range map[string]struct {
		config  string
		deleted []string
	}{
		"files":       {singleFiles("a:1", "a:2"), []string{"pki/clusters.pem", "pki/serve.pem"}},
		"directories": {file, []string{"pki/" + etcd, "pki/" + serve}},
	} {
		t.Run(name, func(t *testing.T) {
			setUpWith(t, c.config)
			succeed(t, "--users=acme", "--hosts=retired", "--days=30")
			before := slices.Sorted(maps.Keys(leavesOf(t)))
			for _, path := range c.deleted {
				require.NoError(t, os.RemoveAll(path))
			}
			succeed(t)
			after := leavesOf(t)
			assert.Equal(t, before, slices.Sorted(maps.Keys(after)), "no further user gets a certificate")
			for path, leaf := range after {
				assert.NotContains(t, leaf.DNSNames, "retired", path)
				assert.WithinDuration(t, time.Now().Add(30*day), leaf.NotAfter, time.Hour, path)
			}
		})
	}
}

func TestOnlyTheFirstRunHasADefaultUser(t *testing.T) {
	setUpWith(t, singleFiles("a:1", "a:2"))
	succeed(t)
	for _, path := range []string{"pki/user.pem", "pki/serve.pem"} {
		require.NoError(t, os.Remove(path))
	}
	succeed(t)
	require.FileExists(t, "pki/serve.pem")
	require.NoFileExists(t, "pki/user.pem")
}
