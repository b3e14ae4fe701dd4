package metaetcdtest

import (
	"os"
	"path/filepath"

	"go.etcd.io/etcd/server/v3/embed"
)

// Disk holds the data that [Node.Unmount] has taken from a node's servers.
type Disk struct {
	node     *Node
	dir      string
	hasUsers bool
}

// Unmount leaves the stopped node without data, like Wipe, but saves the data so
// that [Disk.Mount] can put it back. The node must have been started since it was
// last wiped.
func (n *Node) Unmount() Disk {
	n.t.Helper()
	dir, err := os.MkdirTemp(n.dir, "disk")
	if err != nil {
		n.t.Fatalf("metaetcdtest: %v", err)
	}
	d := Disk{node: n, dir: dir, hasUsers: n.hasUsers}
	for _, s := range n.servers {
		if s.running() != nil {
			n.t.Fatalf("metaetcdtest: unmount %s: the server is running", s.name)
		}
		if err := os.Rename(s.dir, filepath.Join(dir, s.name)); err != nil {
			n.t.Fatalf("metaetcdtest: unmount %s: %v", s.name, err)
		}
	}
	n.Wipe()
	return d
}

// Mount puts the saved data back into its node, and discards the node's current
// data. It fails the test unless the node is stopped. A Disk can be mounted only
// once.
func (d Disk) Mount() {
	d.node.t.Helper()
	d.node.refill(d.hasUsers, func(cfg *embed.Config) error { return os.Rename(filepath.Join(d.dir, cfg.Name), cfg.Dir) })
}

// Restore wipes the stopped node, and calls restore once for each server. The
// function must create the server's data directory, cfg.Dir, as
// `etcdutl snapshot restore` does. With [WithSecurity], the restored data must
// contain the etcd users that WithSecurity creates, as a snapshot of the same node
// does.
func (n *Node) Restore(restore func(cfg *embed.Config) error) {
	n.t.Helper()
	n.refill(true, restore)
}

func (n *Node) refill(hasUsers bool, fill func(*embed.Config) error) {
	n.t.Helper()
	n.Wipe()
	for _, s := range n.servers {
		if err := fill(s.config(n.servers, n.noFsync, n.opts.logger)); err != nil {
			n.t.Fatalf("metaetcdtest: restore the data of %s: %v", s.name, err)
		}
	}
	n.hasUsers = hasUsers
}
