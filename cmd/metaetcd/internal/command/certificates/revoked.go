package certificates

import (
	"crypto/x509"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// A renewal keeps the key and changes the serial number, which is all that a revocation list
// names. So renewing a revoked certificate would admit its key again.

// revocationFlag is the flag of serve, and of etcd, that names a revocation list.
const revocationFlag = "client-crl-file"

// revocationLists returns the paths of the lists that serve and the etcd servers use.
// Relative paths in the file start at base.
func (o *options) revocationLists(file *configfile.File, base string) (paths []string) {
	if o.revocationList != "" {
		return []string{configfile.ExpandHome(o.revocationList)}
	}
	flags := slices.Concat(file.Serve, file.EtcdFlags, file.Coordinator.EtcdFlags)
	for _, m := range slices.Concat(file.Members, file.Spares) {
		flags = append(flags, m.EtcdFlags...)
	}
	for _, flag := range flags {
		path := file.Path(strings.Join(flag.Values, ","))
		if flag.Name != revocationFlag || path == "" {
			continue
		}
		if !filepath.IsAbs(path) {
			path = filepath.Join(base, path)
		}
		paths = append(paths, path)
	}
	return distinct(paths)
}

// markRevoked marks the leaves whose certificates are in one of the lists. Like the servers,
// it compares only serial numbers.
func (p *plan) markRevoked(paths []string) error {
	if p.clusters.current == nil && p.users.current == nil {
		return nil // the first run creates the CAs that will sign the lists
	}
	revoked, err := readRevoked(paths)
	if err != nil {
		return err
	}
	for _, l := range slices.Concat(p.clusters.leaves, p.users.leaves) {
		l.isRevoked = l.exists() && revoked[l.previous.SerialNumber.String()]

		isUser := !slices.Contains(l.usages, forServers)
		if isUser && !l.exists() && fileutil.Exist(l.Key) && len(revoked) > 0 {
			return cli.Usagef("%s has no certificate, so it may be a revoked key: delete it to get a new one", l.Key)
		}
	}
	return nil
}

// readRevoked returns the serial numbers in the lists.
func readRevoked(paths []string) (map[string]bool, error) {
	revoked := map[string]bool{}
	for _, path := range paths {
		der, err := os.ReadFile(path)
		if err != nil {
			return nil, cli.Usagef("cannot tell which certificates are revoked: %w; name a copy of the list with --%s", err, revocationFlag)
		}
		list, err := x509.ParseRevocationList(der)
		if err != nil {
			return nil, cli.Usagef("%s must be a revocation list in DER: %w", path, err)
		}
		for _, entry := range list.RevokedCertificateEntries {
			revoked[entry.SerialNumber.String()] = true
		}
	}
	return revoked, nil
}
