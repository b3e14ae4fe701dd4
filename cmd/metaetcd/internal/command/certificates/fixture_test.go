package certificates

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/servicefile"
)

// singleFiles returns a file with the layout of deploy/systemd/three-hosts.yaml, and the addresses of one etcd and one serve.
func singleFiles(etcd, serve string) string {
	return fmt.Sprintf(`coordinator: {endpoints: "https://%s"}
cacert: pki/clusters-ca.crt
cert: pki/clusters.pem
key: pki/clusters.pem
serve: {advertise-client-urls: "https://%s", trusted-ca-file: pki/users-ca.crt, cert-file: pki/serve.pem, key-file: pki/serve.pem}
`, etcd, serve)
}

// filesIn returns the text of each file below a directory.
func filesIn(t *testing.T, dir string) map[string]string {
	files := map[string]string{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := os.ReadFile(path)
		files[path] = string(text)
		return err
	}))
	return files
}

// leavesOf returns the certificates below pki, and checks that each fits its key.
func leavesOf(t *testing.T) map[string]*x509.Certificate {
	leaves := map[string]*x509.Certificate{}
	for path := range filesIn(t, "pki") {
		if strings.HasSuffix(path, ".pem") || strings.HasSuffix(path, "tls.crt") {
			pair, err := tls.LoadX509KeyPair(path, strings.Replace(path, "tls.crt", "tls.key", 1))
			require.NoError(t, err)
			leaves[path] = pair.Leaf
		}
	}
	return leaves
}

// verifyFile checks the chain in a file as a peer does that trusts another file.
func verifyFile(t *testing.T, path, trusted string, usage x509.ExtKeyUsage) error {
	roots, err := tlsutil.NewCertPool([]string{trusted})
	require.NoError(t, err)
	chain, err := readCertificates(path)
	require.NoError(t, err)
	options := x509.VerifyOptions{Roots: roots, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{usage}}
	for _, c := range chain[1:] {
		options.Intermediates.AddCert(c)
	}
	_, err = chain[0].Verify(options)
	return err
}

// makeAuthority writes path.key, and path.crt with the whole chain. parent and change may be nil.
func makeAuthority(t *testing.T, path string, parent *issuer, change func(*x509.Certificate)) *issuer {
	key, err := newKey()
	require.NoError(t, err)
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: path}, NotBefore: time.Now().Add(-100 * day), NotAfter: time.Now().Add(1000 * day),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	if change != nil {
		change(template)
	}
	signer, above := &issuer{chain: []*x509.Certificate{template}, key: key.Signer}, []*x509.Certificate(nil)
	if parent != nil {
		signer, above = parent, parent.chain
	}
	der, err := x509.CreateCertificate(rand.Reader, template, signer.certificate(), key.Public(), signer.key)
	require.NoError(t, err)
	certificate, err := x509.ParseCertificate(der)
	require.NoError(t, err)
	made := &issuer{path: path, chain: append([]*x509.Certificate{certificate}, above...), key: key.Signer}
	require.NoError(t, servicefile.WritePrivate(path+".key", key.text, secretMode))
	require.NoError(t, servicefile.WritePrivate(path+".crt", encode(made.chain...), publicMode))
	return made
}

// trustAlso adds a CA to a trust file in pki.
func trustAlso(t *testing.T, path string, ca *issuer) {
	require.NoError(t, os.WriteFile(path, append([]byte(filesIn(t, "pki")[path]), encode(ca.certificate())...), 0o600))
}
