package certificates

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/configfile"
)

const (
	authorityLife = 3650 * day
	// backdate makes a new certificate valid on a host whose clock is behind.
	backdate = day
)

// authority is a certificate authority, in the files path.crt and path.key.
type authority struct {
	path   string
	leaves []leaf

	certificate *x509.Certificate // nil if it does not exist yet
	key         crypto.PrivateKey
}

// leaf is a certificate to issue.
type leaf struct {
	configfile.Credentials // its files
	name                   string
	hosts                  []string
	usages                 []x509.ExtKeyUsage
}

// hostsIn returns the hosts of the certificate in a file, if there is one.
func hostsIn(path string) (hosts []string) {
	for _, c := range readCertificates(path) {
		hosts = append(hosts, c.DNSNames...)
		for _, ip := range c.IPAddresses {
			hosts = append(hosts, ip.String())
		}
	}
	return hosts
}

// load reads the authority, if it exists. It fails if the leaves trust another
// one, because running servers would reject their new certificates.
func (a *authority) load() error {
	if fileutil.Exist(a.path + ".crt") {
		pair, err := tls.LoadX509KeyPair(a.path+".crt", a.path+".key")
		switch {
		case err != nil:
			return fmt.Errorf("the authority %s.crt: %w", a.path, err)
		case !pair.Leaf.IsCA:
			return fmt.Errorf("%s.crt is not the certificate of an authority", a.path)
		case time.Now().After(pair.Leaf.NotAfter):
			return fmt.Errorf("the authority %s.crt has ended: start again in another --dir, and restart every server", a.path)
		}
		a.certificate, a.key = pair.Leaf, pair.PrivateKey
	}
	for _, l := range a.leaves {
		switch trusted := l.CACert; {
		case a.certificate == nil && (fileutil.Exist(trusted) || fileutil.Exist(l.Cert)):
			return cli.Usagef("there are certificates, but their authority %s.crt is missing: name its directory with --authorities",
				a.path)
		case fileutil.Exist(trusted) && !slices.ContainsFunc(readCertificates(trusted), a.certificate.Equal):
			return cli.Usagef("%s does not trust %s.crt: name the right directory with --authorities", trusted, a.path)
		}
	}
	return nil
}

func (a *authority) createIfMissing() error {
	if a.certificate != nil {
		return nil
	}
	key, keyPEM, err := keyIn(a.path + ".key")
	if err != nil {
		return err
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: "metaetcd " + filepath.Base(a.path)},
		NotBefore: time.Now().Add(-backdate), NotAfter: time.Now().Add(authorityLife),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return err
	}
	if err := writePair(a.path+".crt", a.path+".key", der, keyPEM); err != nil {
		return err
	}
	return a.load()
}

// issue writes the files of l. A renewal changes only the certificate, so a server
// that rereads the files never finds it beside the wrong key.
func (a *authority) issue(l leaf, end time.Time) error {
	key, keyPEM, err := keyIn(l.Key)
	if err != nil {
		return err
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: l.name},
		NotBefore: time.Now().Add(-backdate), NotAfter: end,
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: l.usages,
	}
	for _, host := range l.hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, a.certificate, key.Public(), a.key)
	if err != nil {
		return fmt.Errorf("%s: %w", l.Cert, err)
	}
	if !fileutil.Exist(l.CACert) { // an existing one may hold two authorities
		if err := write(l.CACert, certificatePEM(a.certificate.Raw), 0o644); err != nil {
			return err
		}
	}
	return writePair(l.Cert, l.Key, der, keyPEM)
}

// keyIn returns the key in a file, or a new one if there is no file.
func keyIn(path string) (key crypto.Signer, keyPEM []byte, err error) {
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return newKey()
	}
	if err != nil {
		return nil, nil, err
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		parsed, _ := x509.ParsePKCS8PrivateKey(block.Bytes)
		if key, ok := parsed.(crypto.Signer); ok {
			return key, pem.EncodeToMemory(block), nil
		}
	}
	return nil, nil, fmt.Errorf("%s has no key in PKCS #8: delete it to get a new one", path)
}

func newKey() (crypto.Signer, []byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), err
}

// readCertificates returns the valid certificates in a file, if it can be read.
func readCertificates(path string) (all []*x509.Certificate) {
	text, _ := os.ReadFile(path)
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil {
			all = append(all, c)
		}
	}
	return all
}

func certificatePEM(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

// writePair writes a certificate and its key, which may have the same path.
func writePair(certPath, keyPath string, der, keyPEM []byte) error {
	if certPath == keyPath {
		return write(certPath, append(certificatePEM(der), keyPEM...), 0o600)
	}
	if !fileutil.Exist(keyPath) {
		if err := write(keyPath, keyPEM, 0o600); err != nil {
			return err
		}
	}
	return write(certPath, certificatePEM(der), 0o644)
}

// write replaces a file in one step. It keeps the mode and the owner, so that a
// server can still read the file after root has renewed it.
func write(path string, text []byte, mode fs.FileMode) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(path), ".new-")
	if err != nil {
		return err
	}
	_, err = f.Write(text)
	if old, missing := os.Stat(path); missing == nil {
		mode, err = old.Mode(), errors.Join(err, cli.CopyOwner(f.Name(), old))
	}
	err = errors.Join(err, f.Chmod(mode), f.Sync(), f.Close())
	if err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	return nil
}
