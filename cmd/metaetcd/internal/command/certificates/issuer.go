package certificates

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/internal/pemfile"
)

const (
	day           = 24 * time.Hour
	authorityLife = 3650 * day
	// backdate makes a new certificate valid on a host whose clock is behind.
	backdate = day
)

// issuer is one generation of an authority, in the files path.crt and path.key.
type issuer struct {
	path string
	// chain has its certificate and, if that is an intermediate, those above it.
	chain []*x509.Certificate
	key   crypto.PrivateKey // nil until loadKey
}

// readIssuer returns nil if there is none at path. It does not need the key.
func readIssuer(path string) (*issuer, error) {
	if !fileutil.Exist(path + ".crt") {
		return nil, nil
	}
	all, err := readCertificates(path + ".crt")
	if err != nil {
		return nil, err
	}
	if len(all) == 0 || !all[0].IsCA {
		return nil, fmt.Errorf("%s.crt is not the certificate of a CA", path)
	}
	chain := []*x509.Certificate{all[0]}
	for {
		last := chain[len(chain)-1]
		above := slices.IndexFunc(all, func(c *x509.Certificate) bool { return !slices.Contains(chain, c) && isSignedBy(last, c) })
		if isRoot(last) || above < 0 {
			return &issuer{path: path, chain: chain}, nil
		}
		chain = append(chain, all[above])
	}
}

// issuerName returns the common name of the CAs that newIssuer creates.
func issuerName(authority string) string { return "metaetcd " + authority }

// newIssuer creates a root. Its subject is unique, because subjects are all that a
// server says about the authorities that it trusts.
func newIssuer(path, name string, out *changes) (*issuer, error) {
	key, err := newKey()
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: issuerName(name), SerialNumber: rand.Text()},
		NotBefore: time.Now().Add(-backdate), NotAfter: time.Now().Add(authorityLife),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key.Signer)
	if err != nil {
		return nil, err
	}
	certificate, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}
	out.writePrivate(path+".key", key.text, secretMode)
	out.writePrivate(path+".crt", encode(certificate), publicMode)
	return &issuer{path: path, chain: []*x509.Certificate{certificate}, key: key.Signer}, nil
}

func isRoot(c *x509.Certificate) bool {
	return bytes.Equal(c.RawIssuer, c.RawSubject) && isSignedBy(c, c)
}

func isSignedBy(c, parent *x509.Certificate) bool { return c.CheckSignatureFrom(parent) == nil }

func (i *issuer) certificate() *x509.Certificate { return i.chain[0] }

func (i *issuer) loadKey() error {
	if i.key != nil {
		return nil
	}
	pair, err := pemfile.KeyPair(i.path+".crt", i.path+".key")
	i.key = pair.PrivateKey
	return err
}

// end returns when the first certificate of the chain expires.
func (i *issuer) end() time.Time {
	return slices.MinFunc(i.chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }).NotAfter
}

func (i *issuer) hasEnded() bool { return time.Now().After(i.end()) }

// intermediates returns what a client that knows only the root needs besides a leaf.
func (i *issuer) intermediates() []*x509.Certificate {
	return slices.DeleteFunc(slices.Clone(i.chain), isRoot)
}

// hasSigned reports whether c is one of its leaves.
func (i *issuer) hasSigned(c *x509.Certificate) bool { return isSignedBy(c, i.certificate()) }

// isTrustedBy reports whether those who trust the given certificates accept its leaves.
func (i *issuer) isTrustedBy(trusted []*x509.Certificate) bool {
	for _, anchor := range trusted {
		for _, c := range i.chain {
			if c.Equal(anchor) || !isRoot(c) && isSignedBy(c, anchor) {
				return true
			}
		}
	}
	return false
}

// isNamedIn is isTrustedBy for the subjects of the trusted certificates.
func (i *issuer) isNamedIn(subjects [][]byte) bool {
	for _, subject := range subjects {
		for _, c := range i.chain {
			if bytes.Equal(subject, c.RawSubject) || bytes.Equal(subject, c.RawIssuer) {
				return true
			}
		}
	}
	return false
}

// limitsNames reports whether the chain lets it sign only for some names or addresses.
func (i *issuer) limitsNames() bool {
	return slices.ContainsFunc(i.chain, func(c *x509.Certificate) bool {
		return len(c.PermittedDNSDomains) > 0 || len(c.PermittedIPRanges) > 0 || len(c.ExcludedIPRanges) > 0
	})
}

// sign issues a certificate. It fails if clients would refuse the result, as they do
// if the chain forbids one of its names or usages.
func (i *issuer) sign(template *x509.Certificate, key crypto.PublicKey) (*x509.Certificate, error) {
	der, err := x509.CreateCertificate(rand.Reader, template, i.certificate(), key, i.key)
	if err != nil {
		return nil, err
	}
	signed, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	options.Roots.AddCert(i.chain[len(i.chain)-1])
	for _, c := range i.intermediates() {
		options.Intermediates.AddCert(c)
	}
	for _, usage := range template.ExtKeyUsage {
		options.KeyUsages = []x509.ExtKeyUsage{usage}
		if _, err := signed.Verify(options); err != nil {
			return nil, fmt.Errorf("the CA %s.crt may not sign it: %w", i.path, err)
		}
	}
	return signed, nil
}
