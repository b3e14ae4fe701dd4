package connect

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/url"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/transport"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// spec is the merged configuration from flags, environment and file.
type spec struct {
	coordinator Cluster
	members     []Member

	segments  *int // nil means as recorded
	separator string
	slots     int
}

// spec overrides the file with the flags and validates the result.
func (f *Flags) spec() (*spec, error) {
	file := &File{}
	if f.file != "" {
		var err error
		if file, err = readFile(f.file); err != nil {
			return nil, err
		}
	}
	all := f.tls.or(file.Credentials)
	s := &spec{coordinator: file.Coordinator, members: file.Members, segments: file.Segments, separator: file.Separator, slots: file.Slots}
	if len(f.coordinator) > 0 {
		s.coordinator.Endpoints = f.coordinator
	}
	if len(f.members) > 0 {
		s.members = f.members
	}
	if f.fs.Changed("segments") {
		s.segments = &f.segments
	}
	if f.separator != "" {
		s.separator = f.separator
	}
	if f.slots != 0 {
		s.slots = f.slots
	}
	return s, s.check(all)
}

func (s *spec) check(all Credentials) error {
	if len(s.coordinator.Endpoints) == 0 {
		return cli.Usagef("no coordinator: name one with --coordinator URL, or use --config")
	}
	if len(s.members) == 0 {
		return cli.Usagef("no members: name each with --member NAME=URL, or use --config")
	}
	if len(s.separator) > 1 {
		return cli.Usagef("the separator %q is not a single byte", s.separator)
	}
	encrypted := false
	clusters := []*Cluster{&s.coordinator}
	for i := range s.members {
		if s.members[i].Name == "" {
			return cli.Usagef("member %d in the file has no name", i+1)
		}
		clusters = append(clusters, &s.members[i].Cluster)
	}
	for i, c := range clusters {
		label := "coordinator"
		if i > 0 {
			label = "member " + s.members[i-1].Name
		}
		own := c.files()
		c.Credentials = c.or(all)
		secure, err := c.check()
		if err != nil {
			return cli.Usagef("%s: %w", label, err)
		}
		if own && !secure {
			return cli.Usagef("%s: certificates are set, but none of its URLs begins with https://", label)
		}
		encrypted = encrypted || secure
	}
	if all.files() && !encrypted {
		return cli.Usagef("--cacert, --cert and --key need URLs that begin with https://")
	}
	return nil
}

// or fills the empty fields of c from defaults. It treats the certificate and
// its key as a pair.
func (c Credentials) or(defaults Credentials) Credentials {
	if c.CACert == "" {
		c.CACert = defaults.CACert
	}
	if c.Cert == "" && c.Key == "" {
		c.Cert, c.Key = defaults.Cert, defaults.Key
	}
	if c.User == "" {
		c.User = defaults.User
	}
	return c
}

func (c Credentials) files() bool { return c.CACert != "" || c.Cert != "" || c.Key != "" }

// check validates c and reports whether any endpoint uses TLS.
func (c *Cluster) check() (secure bool, err error) {
	if len(c.Endpoints) == 0 {
		return false, fmt.Errorf("it has no endpoints")
	}
	for _, endpoint := range c.Endpoints {
		u, err := url.Parse(endpoint)
		switch {
		case strings.Contains(endpoint, "@") && !strings.HasPrefix(endpoint, "unix"):
			// do not log the URL, which may contain a password
			return false, fmt.Errorf("a URL contains credentials: give NAME:PASSWORD with --user, in the environment or in the file")
		case err != nil || u.Host == "" && u.Path == "":
			return false, fmt.Errorf("%q is not a URL like http://10.0.0.1:2379", endpoint)
		case u.Scheme == "unix" || u.Scheme == "unixs":
		case u.Scheme != "http" && u.Scheme != "https":
			return false, fmt.Errorf("%q does not begin with http:// or https://", endpoint)
		case u.Port() == "":
			return false, fmt.Errorf("%q has no port; etcd's is 2379", endpoint)
		case strings.Trim(u.Path, "/") != "" || u.RawQuery != "":
			return false, fmt.Errorf("%q has more than a host and a port", endpoint)
		}
		secure = secure || u.Scheme == "https" || u.Scheme == "unixs"
	}
	if name, password, ok := strings.Cut(c.User, ":"); c.User != "" && (!ok || name == "" || password == "") {
		return false, fmt.Errorf("the user is not given as NAME:PASSWORD")
	}
	if (c.Cert == "") != (c.Key == "") {
		return false, fmt.Errorf("a certificate requires its key: give --cert and --key")
	}
	return secure, nil
}

// tlsConfig loads the certificates, or returns nil if none are configured. The
// client certificate is reread for each connection; reloadingTLS does the same
// for the CA certificates.
func (c *Cluster) tlsConfig() (*tls.Config, error) {
	if !c.files() {
		return nil, nil
	}
	info := transport.TLSInfo{CertFile: c.Cert, KeyFile: c.Key, TrustedCAFile: c.CACert}
	cfg, err := info.ClientConfig()
	if err != nil {
		return nil, cli.Usagef("the certificates in %s: %w", strings.Join(c.named(), ", "), err)
	}
	if cfg.RootCAs != nil && cfg.RootCAs.Equal(x509.NewCertPool()) {
		return nil, cli.Usagef("%s holds no certificates", c.CACert)
	}
	return cfg, nil
}

func (c Credentials) named() []string {
	var all []string
	for _, name := range []string{c.CACert, c.Cert, c.Key} {
		if name != "" {
			all = append(all, name)
		}
	}
	return all
}
