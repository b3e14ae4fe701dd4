// Package certificates implements `metaetcd certificates`, which issues and renews
// the certificates of a meta cluster.
//
// There are two authorities. One signs for the etcd servers and their clients, and
// the other for `metaetcd serve` and its users, who therefore cannot reach an etcd
// directly.
package certificates

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/configfile"
)

const (
	day = 24 * time.Hour

	forServers, forClients = x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth
)

type options struct {
	config, dir, authorities string
	hosts, users             []string
	days                     int
}

// Command returns `metaetcd certificates`.
func Command() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "certificates",
		Short: "Issue or renew the certificates of a meta cluster",
		Long: `Issue these certificates:

  for the etcd servers and their clients  at the file's cacert, cert and key; it names every host in the file
  for metaetcd serve                      at trusted-ca-file, cert-file and key-file in the file's serve section
  for each of --users                     in --dir, as NAME/ca.crt, tls.crt and tls.key

A certificate and its key may have the same path. If those of serve do, each user gets one file too, NAME.pem.

The first run creates two authorities. Keep them offline, and copy the rest to every host. To renew the certificates, or
to add a host, run the command again with the same authorities. It keeps the keys; delete one to replace it.`,
		Example: "  metaetcd certificates --config metaetcd.yaml --hosts etcd.example.com",
		Args:    cobra.NoArgs,
	}
	var o options
	fs := cmd.Flags()
	fs.StringVar(&o.config, "config", "", "YAML configuration `file`")
	fs.StringVar(&o.dir, "dir", "",
		"`directory` of the certificates that the file does not name (default: pki, beside the configuration file)")
	fs.StringVar(&o.authorities, "authorities", "", "`directory` of the two authorities (default: authorities, in --dir)")
	fs.StringSliceVar(&o.hosts, "hosts", nil, "more `names` and IP addresses for the servers' certificates, such as a load balancer's")
	fs.StringSliceVar(&o.users, "users", []string{"user"},
		"`names` of the clients of metaetcd serve that get a certificate")
	fs.IntVar(&o.days, "days", 0, "`number` of days that the certificates last (default: as long as their authority, at first ten years)")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return o.run(cmd.OutOrStdout(), cmd.ErrOrStderr()) }
	return cmd
}

func (o options) run(out, side io.Writer) error {
	if o.config == "" {
		return cli.Usagef("name the configuration file with --config")
	}
	if o.days < 0 {
		return cli.Usagef("--days must not be negative")
	}
	file, err := configfile.Read(o.config)
	if err != nil {
		return cli.Usagef("--config: %w", err)
	}
	o.dir = cmp.Or(o.dir, filepath.Join(filepath.Dir(o.config), "pki"))
	o.authorities = cmp.Or(o.authorities, filepath.Join(o.dir, "authorities"))
	clusters, users, err := o.plan(file)
	if err != nil {
		return err
	}
	// Nothing is written until both authorities have passed their checks.
	for _, a := range []*authority{clusters, users} {
		if err := a.load(); err != nil {
			return err
		}
	}
	for _, a := range []*authority{clusters, users} {
		if err := a.createIfMissing(); err != nil {
			return err
		}
		end := a.certificate.NotAfter
		if left := time.Until(end); o.days > 0 && o.days <= int(left/day) {
			end = time.Now().Add(time.Duration(o.days) * day)
		} else if o.days > 0 || left < 90*day {
			fmt.Fprintf(side, "warning: the authority %s.crt ends on %s, and so do its certificates\n", a.path, end.Format(time.DateOnly))
		}
		for _, l := range a.leaves {
			if err := a.issue(l, end); err != nil {
				return err
			}
			fmt.Fprintln(out, strings.TrimSpace(l.Cert+" is valid until "+end.Format(time.DateOnly)+"  "+strings.Join(l.hosts, " ")))
		}
	}
	fmt.Fprintf(side, "Keep %s offline: renewing needs it. Copy the other files to every host.\n", o.authorities)
	return nil
}

var (
	hostName = regexp.MustCompile(`^(\*\.)?\w[\w.-]*$`)
	userName = regexp.MustCompile(`^\w[\w.:@-]{0,63}$`)
)

// plan returns the authorities, and what each is to sign.
func (o options) plan(file *configfile.File) (clusters, users *authority, err error) {
	if len(file.Hosts()) == 0 {
		return nil, nil, cli.Usagef("--config: the file has no endpoints, so there is no host to name")
	}
	hosts := distinct(slices.Concat(file.Hosts(), o.hosts, []string{"localhost", "127.0.0.1", "::1"}))
	clusters, users = &authority{path: filepath.Join(o.authorities, "clusters")}, &authority{path: filepath.Join(o.authorities, "users")}
	for _, m := range slices.Concat([]configfile.Member{{Cluster: file.Coordinator}}, file.Members, file.Spares) {
		files := m.Or(file.Credentials).Or(o.folder("metaetcd/clusters"))
		if !slices.ContainsFunc(clusters.leaves, func(l leaf) bool { return l.Cert == files.Cert && l.CACert == files.CACert }) {
			clusters.leaves = append(clusters.leaves, leaf{files, "metaetcd", hosts, []x509.ExtKeyUsage{forServers, forClients}})
		}
	}

	path := func(flag string) string { return file.Path(strings.Join(file.ServeValues(flag), ",")) }
	files := configfile.Credentials{CACert: path("trusted-ca-file"), Cert: path("cert-file"), Key: path("key-file")}
	files = files.Or(o.folder("metaetcd/users"))
	// Clients may rely on a name that only an earlier --hosts gave.
	hosts = distinct(slices.Concat(hosts, serveHosts(file), hostsIn(files.Cert)))
	users.leaves = []leaf{{files, "metaetcd", hosts, []x509.ExtKeyUsage{forServers}}}
	for _, host := range hosts {
		if net.ParseIP(host) == nil && !hostName.MatchString(host) {
			return nil, nil, cli.Usagef("%q is neither a host name nor an IP address; give it without a scheme or a port", host)
		}
	}
	for _, name := range distinct(o.users) {
		if !userName.MatchString(name) || name == "authorities" {
			return nil, nil, cli.Usagef("--users: a name is up to 64 letters, digits and . : @ _ -, other than authorities")
		}
		own := o.folder(name)
		if pem := filepath.Join(o.dir, name+".pem"); files.Cert == files.Key {
			own = configfile.Credentials{CACert: files.CACert, Cert: pem, Key: pem}
		}
		users.leaves = append(users.leaves, leaf{own, name, nil, []x509.ExtKeyUsage{forClients}})
	}
	return clusters, users, checkPaths(clusters, users)
}

func (o options) folder(name string) configfile.Credentials {
	dir := filepath.Join(o.dir, name)
	return configfile.Credentials{
		CACert: filepath.Join(dir, "ca.crt"), Cert: filepath.Join(dir, "tls.crt"), Key: filepath.Join(dir, "tls.key"),
	}
}

// checkPaths fails if one file would have to hold two different things.
func checkPaths(authorities ...*authority) error {
	owners := map[string]string{}
	for _, a := range authorities {
		for _, l := range a.leaves {
			if l.Cert == "" || l.Key == "" {
				return cli.Usagef("--config: a certificate requires its key: name both")
			}
			own := a.path + " " + l.name
			for _, use := range [][2]string{{l.CACert, a.path}, {l.Cert, own}, {l.Key, own}} {
				path, _ := filepath.Abs(use[0])
				if owner, used := owners[path]; used && owner != use[1] {
					return cli.Usagef("%s would have to hold two different certificates: give each its own path", use[0])
				}
				owners[path] = use[1]
			}
		}
	}
	return nil
}

// serveHosts returns the hosts in the URLs of the file's serve section.
func serveHosts(file *configfile.File) (hosts []string) {
	for _, text := range slices.Concat(file.ServeValues("listen-client-urls"), file.ServeValues("advertise-client-urls")) {
		u, err := url.Parse(text)
		if err == nil && u.Scheme == "https" && u.Hostname() != "" && !net.ParseIP(u.Hostname()).IsUnspecified() {
			hosts = append(hosts, u.Hostname())
		}
	}
	return hosts
}

func distinct(hosts []string) []string { return slices.Compact(slices.Sorted(slices.Values(hosts))) }
