package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/servicefile"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// site is a host, its directory, and the clusters in its file.
type site struct {
	file     *configfile.File
	clusters []*cluster
	host     string
	listenIP string
	dir      string
	confirm  *cli.Confirmation // nil unless the command is destructive
}

// own returns the clusters that have a server on the host.
func (s *site) own() []*cluster {
	return slices.DeleteFunc(slices.Clone(s.clusters), func(c *cluster) bool { return c.indexOf(s.host) < 0 })
}

// ownCluster returns the one of those that an argument names.
func (s *site) ownCluster(name string) (*cluster, error) {
	for _, c := range s.own() {
		if c.name == name {
			return c, nil
		}
	}
	return nil, cli.Usagef("the configuration file lists no cluster %q with a server on %s", name, s.host)
}

// diskOf returns the files of the host's server of c.
func (s *site) diskOf(c *cluster) datadir.Disk {
	return datadir.Disk{Root: s.dir, Name: c.name, Peer: c.servers[c.indexOf(s.host)].Peer}
}

// connect creates the clients of all clusters. Call disconnect even if it fails.
func (s *site) connect(ctx context.Context) error {
	ownIP := s.listenIP
	if net.ParseIP(ownIP).IsUnspecified() {
		ownIP = "127.0.0.1"
	}
	for _, c := range s.clusters {
		if err := c.connect(ctx, s.host, ownIP); err != nil {
			return err
		}
	}
	return nil
}

func (s *site) disconnect() {
	for _, c := range s.clusters {
		c.close()
	}
}

// makeOwnDir creates the directory of the node's own files, for the user who owns
// the rest.
func (s *site) makeOwnDir() error { return servicefile.MkdirAll(filepath.Join(s.dir, datadir.OwnDir)) }

func (s *site) lockPath() string { return filepath.Join(s.dir, datadir.OwnDir, "lock") }

// lock claims the directory until the result is closed, or the process ends.
func (s *site) lock() (io.Closer, error) {
	if err := s.makeOwnDir(); err != nil {
		return nil, err
	}
	lock, err := fileutil.TryLockFile(s.lockPath(), os.O_WRONLY|os.O_CREATE, 0o600)
	if errors.Is(err, fileutil.ErrLocked) {
		return nil, fmt.Errorf("another node runs on %s", s.dir)
	}
	if err == nil {
		_ = servicefile.InheritOwner(s.lockPath()) // root may run a command before the node's user has run the node
	}
	return lock, err
}

// isLocked reports whether a node may be running on the directory.
func (s *site) isLocked() bool {
	lock, err := fileutil.TryLockFile(s.lockPath(), os.O_WRONLY, 0o600)
	if err == nil {
		_ = lock.Close()
		return false
	}
	return !errors.Is(err, os.ErrNotExist)
}
