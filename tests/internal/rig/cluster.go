package rig

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd"
)

// Layout describes how servers are started and where they store their data.
type Layout struct {
	Start func(ServerConfig) (*Server, error) // Embed or Process
	// for members and plain etcds; empty means the temporary directory
	Dir string
	// should be a tmpfs, so that the coordinator's syncs are free
	CoordinatorDir string
	// control groups for members and plain etcds; nil: none
	Cgroup func(name string) (string, error)
	// the coordinator's control group; nil: none
	CoordinatorCgroup func(name string) (string, error)
	// are added to each fdatasync of members and plain etcds, and of the coordinator
	SyncDelay, CoordinatorSyncDelay time.Duration
	// further flags of members and plain etcds
	EtcdFlags []string
	// --max-txn-ops of members and plain etcds; 0: etcd's default
	MaxTxnOps uint
	Sharding  metaetcd.Sharding // of the meta cluster
	Placement []metaetcd.Rule   // of the meta cluster
	Moved     bool              // the meta cluster begins with one more member, which is removed
}

// Flags registers the flags for the directories.
func (l *Layout) Flags(fs *flag.FlagSet) {
	fs.StringVar(&l.Dir, "dir", os.TempDir(), "where members and plain etcds keep their data: a disk")
	fs.StringVar(&l.CoordinatorDir, "coordinator-dir", "/dev/shm", "where the coordinator keeps its data: a tmpfs")
}

// Cluster is the set of running servers behind a target.
type Cluster struct {
	Target
	servers []*Server
	dirs    []string
}

// Plain starts one etcd.
func (l Layout) Plain() (*Cluster, error) { return l.run("", "plain") }

// Meta starts a coordinator and the given number of members.
//
//nolint:contextcheck,nolintlint // starting servers takes no context; this hides it from the callers' checks
func (l Layout) Meta(members int) (*Cluster, error) {
	if !l.Moved {
		return l.run("coordinator", MemberNames(members)...)
	}
	c, err := l.run("coordinator", MemberNames(members+1)...)
	if err != nil {
		return nil, err
	}
	if err := c.removeLastMember(); err != nil {
		return nil, errors.Join(err, c.Stop())
	}
	return c, nil
}

// removeLastMember creates the meta cluster, and moves it to one member less.
func (c *Cluster) removeLastMember() error {
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	side, err := c.Open(ctx)
	if err != nil {
		return err
	}
	last := len(c.Members) - 1
	err = side.Meta.RemoveMember(ctx, c.Members[last].Name, metaetcd.Rebalance{})
	c.Members = c.Members[:last]
	return errors.Join(err, side.Close())
}

// MemberNames returns the names of the given number of members.
func MemberNames(members int) []string {
	names := make([]string, members)
	for i := range names {
		names[i] = fmt.Sprintf("member-%d", i)
	}
	return names
}

func (l Layout) run(coordinator string, names ...string) (_ *Cluster, err error) {
	c := &Cluster{MaxTxnOps: l.MaxTxnOps, Sharding: l.Sharding, Placement: l.Placement}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.Stop())
		}
	}()
	var configs []ServerConfig
	if coordinator != "" {
		cfg, err := c.prepare(ServerConfig{Name: coordinator, SyncDelay: l.CoordinatorSyncDelay}, l.CoordinatorDir, l.CoordinatorCgroup)
		if err != nil {
			return nil, err
		}
		configs = append(configs, cfg)
	}
	for _, name := range names {
		server := ServerConfig{Name: name, MaxTxnOps: l.MaxTxnOps, SyncDelay: l.SyncDelay, Flags: l.EtcdFlags}
		cfg, err := c.prepare(server, l.Dir, l.Cgroup)
		if err != nil {
			return nil, err
		}
		configs = append(configs, cfg)
	}

	// The servers start together, because each waits for an election.
	c.servers = make([]*Server, len(configs))
	var g errgroup.Group
	for i, cfg := range configs {
		g.Go(func() (err error) {
			c.servers[i], err = l.Start(cfg)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	for i, s := range c.servers {
		if name := configs[i].Name; name == coordinator {
			c.Coordinator = s.Endpoint
		} else {
			c.Members = append(c.Members, Address{Name: name, Endpoint: s.Endpoint})
		}
	}
	return c, nil
}

// prepare gives a server a new directory below parent and, unless cgroup is
// nil, a control group.
func (c *Cluster) prepare(cfg ServerConfig, parent string, cgroup func(string) (string, error)) (ServerConfig, error) {
	dir, err := os.MkdirTemp(parent, "metaetcd-bench-")
	if err != nil {
		return cfg, err
	}
	c.dirs = append(c.dirs, dir)
	cfg.Dir = filepath.Join(dir, cfg.Name)
	if cgroup != nil {
		cfg.Cgroup, err = cgroup(cfg.Name)
	}
	return cfg, err
}

// Lessor returns the server that runs lease timers: the coordinator, or the
// plain etcd.
func (c *Cluster) Lessor() *Server { return c.servers[0] }

// Member is the server of the i-th member of a meta cluster.
func (c *Cluster) Member(i int) *Server { return c.servers[1+i] }

// Stop ends the servers and removes their data.
func (c *Cluster) Stop() error {
	errs := make([]error, len(c.servers))
	var wg sync.WaitGroup
	for i, s := range c.servers {
		if s != nil { // nil if it has failed to start
			wg.Go(func() { errs[i] = s.Stop() })
		}
	}
	wg.Wait()
	for _, dir := range c.dirs {
		errs = append(errs, os.RemoveAll(dir))
	}
	return errors.Join(errs...)
}
