package certificates

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

const (
	forServers = x509.ExtKeyUsageServerAuth
	forClients = x509.ExtKeyUsageClientAuth
)

// serverName is the common name in the servers' certificates.
const serverName = "metaetcd"

// loopback has the names that every server gets, if its authority may sign them.
var loopback = []string{"localhost", "127.0.0.1", "::1"}

// leaf is a certificate to issue.
type leaf struct {
	configfile.Credentials // its files

	name     string // if it is new
	hosts    []string
	usages   []x509.ExtKeyUsage
	previous *x509.Certificate // what its file holds now, or nil

	wantsNewKey bool
	isRevoked   bool // a revocation list names the previous certificate
}

// readLeaf returns a leaf that renews the certificate in the files as it is, if there is one.
func readLeaf(files configfile.Credentials) (*leaf, error) {
	l := &leaf{Credentials: files}
	all, err := readCertificates(files.Cert)
	if err != nil || len(all) == 0 {
		return l, err
	}
	l.previous = all[0]
	l.name = l.previous.Subject.CommonName
	l.usages = l.previous.ExtKeyUsage
	l.hosts = slices.Clone(l.previous.DNSNames)
	for _, ip := range l.previous.IPAddresses {
		l.hosts = append(l.hosts, ip.String())
	}
	return l, nil
}

func (l *leaf) exists() bool { return l.previous != nil }

// template returns the certificate that an issuer is to sign.
func (l *leaf) template(by *issuer, end time.Time) *x509.Certificate {
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: l.name},
		NotBefore: time.Now().Add(-backdate), NotAfter: end,
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: l.usages,
	}
	if l.exists() {
		template.RawSubject = l.previous.RawSubject
		template.KeyUsage |= l.previous.KeyUsage
		template.URIs = l.previous.URIs
		template.EmailAddresses = l.previous.EmailAddresses
	}
	for _, host := range l.hostsFor(by) {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	return template
}

func (l *leaf) hostsFor(by *issuer) []string {
	if by.limitsNames() || !slices.Contains(l.usages, forServers) {
		return l.hosts
	}
	return distinct(slices.Concat(l.hosts, loopback))
}

// issue writes the files of l.
//
// A renewal keeps the key, so a server that rereads the files never finds the
// certificate paired with the wrong key. A new issuer brings a new key, because
// whoever has taken an authority's key may have taken the other keys too.
func (l *leaf) issue(by *issuer, end time.Time, out *changes) error {
	key, err := readKey(l.Key)
	isNewKey := l.wantsNewKey || errors.Is(err, fs.ErrNotExist) || (l.exists() && !by.hasSigned(l.previous))
	if isNewKey {
		key, err = newKey()
	}
	if err != nil {
		return fmt.Errorf("%w; delete it to get a new one", err)
	}
	signed, err := by.sign(l.template(by, end), key.Public())
	if err != nil {
		return fmt.Errorf("%s: %w", l.Cert, err)
	}
	chain := append(encode(signed), encode(by.intermediates()...)...)
	if l.Cert == l.Key {
		out.write(l.Cert, append(chain, key.text...), secretMode)
		return nil
	}
	if isNewKey {
		out.write(l.Key, key.text, secretMode)
	}
	out.write(l.Cert, chain, publicMode)
	return nil
}
