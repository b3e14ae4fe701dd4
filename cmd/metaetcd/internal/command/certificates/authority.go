package certificates

import (
	"crypto/x509"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// authority is one of the two authorities, with all that depends on it.
type authority struct {
	name string // clusters or users
	path string // of its files, without their endings
	// isChosen is set if --authorities names it. Only then does it take over another
	// CA's certificates: the default directory may hold the CA that is being retired.
	isChosen bool

	current *issuer // signs; nil before the first run
	// During a replacement, one more issuer is trusted: at first next, and then old.
	next, old *issuer

	leaves  []*leaf  // the first is its servers' certificate
	trust   []string // the files that must trust it
	servers []string // the URLs of those that trust it

	daysOfNew int // for a leaf that does not exist yet
}

// The endings of the issuers' paths.
const (
	nextEnding = ".next"
	oldEnding  = ".old"
)

func readAuthority(dir, name string) (*authority, error) {
	a := &authority{name: name, path: filepath.Join(dir, name)}
	var err error
	if a.current, err = readIssuer(a.path); err != nil {
		return nil, err
	}
	if a.next, err = readIssuer(a.path + nextEnding); err != nil {
		return nil, err
	}
	a.old, err = readIssuer(a.path + oldEnding)
	return a, err
}

// issuers returns those that exist.
func (a *authority) issuers() []*issuer {
	return slices.DeleteFunc([]*issuer{a.current, a.next, a.old}, func(i *issuer) bool { return i == nil })
}

func (a *authority) isBeingReplaced() bool { return a.next != nil || a.old != nil }

func (a *authority) hasSigned(c *x509.Certificate) bool {
	return slices.ContainsFunc(a.issuers(), func(i *issuer) bool { return i.hasSigned(c) })
}

func (a *authority) hasIssued(l *leaf) bool { return l.exists() && a.hasSigned(l.previous) }

// isInUse reports whether any of its trust files or certificates exists.
func (a *authority) isInUse() bool {
	return slices.ContainsFunc(a.trust, fileutil.Exist) || slices.ContainsFunc(a.leaves, (*leaf).exists)
}

// add makes l one of the leaves, unless another has its file.
func (a *authority) add(l *leaf) {
	if !slices.Contains(a.trust, l.CACert) {
		a.trust = append(a.trust, l.CACert)
	}
	if !slices.ContainsFunc(a.leaves, func(other *leaf) bool { return absolute(other.Cert) == absolute(l.Cert) }) {
		a.leaves = append(a.leaves, l)
	}
}

// want adds a leaf, which may exist already.
func (a *authority) want(files configfile.Credentials, name string, hosts []string, usages ...x509.ExtKeyUsage) error {
	l, err := readLeaf(files)
	if err != nil {
		return err
	}
	l.name = name
	l.hosts = distinct(slices.Concat(l.hosts, hosts))
	l.usages = usages
	a.add(l)
	return nil
}

// check fails if the files trust another authority, because running servers would
// reject what this one signs.
func (a *authority) check() error {
	if a.current == nil {
		if a.isInUse() {
			return cli.Usagef("there are certificates, but their CA %[1]s.crt is missing: name its directory with --authorities. "+
				"If it is lost, copy %[2]s to %[1]s.crt, and use `metaetcd certificates replace-authority`", a.path, a.trust[0])
		}
		return nil
	}
	for _, path := range a.trust {
		trusted, err := readCertificates(path)
		if err != nil {
			return err
		}
		if fileutil.Exist(path) && !a.current.isTrustedBy(trusted) {
			return cli.Usagef("%s does not trust %s.crt: name the right directory with --authorities", path, a.path)
		}
	}
	return nil
}

// prepareToSign loads the key of the current issuer, or creates the first one.
func (a *authority) prepareToSign(out *changes) (err error) {
	if a.current == nil {
		a.current, err = newIssuer(a.path, a.name, out)
		return err
	}
	if a.current.hasEnded() {
		return fmt.Errorf("the CA %s.crt expired on %s: run `metaetcd certificates replace-authority now` with the same flags. "+
			"To replace only this one, add the word %s",
			a.path, a.current.end().Format(time.DateOnly), a.name)
	}
	if err := a.current.loadKey(); err != nil {
		return fmt.Errorf("the CA %s.crt: %w; if its key is lost, use `metaetcd certificates replace-authority`", a.path, err)
	}
	return nil
}

// createTrust writes the files of trusted authorities that are missing. They hold an
// intermediate without its root, which would admit all that the root's owner signs.
func (a *authority) createTrust(out *changes) {
	var text []byte
	for _, i := range a.issuers() {
		text = append(text, encode(i.certificate())...)
	}
	for _, path := range a.trust {
		if !fileutil.Exist(path) {
			out.write(path, text, publicMode)
		}
	}
}

// isForeign reports whether an unrelated CA has signed the certificate that l has now.
func (a *authority) isForeign(l *leaf) bool {
	return l.exists() && !a.hasSigned(l.previous) && !a.isFromPredecessor(l)
}

// isFromPredecessor reports whether this command has issued l with the CA of another
// directory, and the trust file has both that CA and a's CA. The other CA counts only
// if this command has created it, or if it has signed the servers' certificate.
func (a *authority) isFromPredecessor(l *leaf) bool {
	if !a.isChosen || a.current == nil || !l.exists() || a.hasSigned(l.previous) {
		return false
	}
	trusted, _ := readCertificates(l.CACert) // without them, the certificate is left alone
	i := slices.IndexFunc(trusted, func(ca *x509.Certificate) bool { return isSignedBy(l.previous, ca) })
	if i < 0 || !a.current.isTrustedBy(trusted) {
		return false
	}
	server := a.leaves[0].previous
	signsForServers := server != nil && server.Subject.CommonName == serverName && isSignedBy(server, trusted[i])
	return signsForServers || trusted[i].Subject.CommonName == issuerName(a.name)
}

// daysOf returns for how many days l was issued, or 0 if that was as long as its issuer.
func (a *authority) daysOf(l *leaf) int {
	if !l.exists() {
		return a.daysOfNew
	}
	if !a.hasSigned(l.previous) {
		return 0
	}
	if slices.ContainsFunc(a.issuers(), func(i *issuer) bool { return i.end().Equal(l.previous.NotAfter) }) {
		return 0
	}
	life := l.previous.NotAfter.Sub(l.previous.NotBefore) - backdate
	return max(1, int(life.Round(day)/day))
}
