package rig

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"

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
	// --max-txn-ops of members and plain etcds; 0: etcd's default
	MaxTxnOps uint
	Sharding  metaetcd.Sharding // of the meta cluster
	Placement []metaetcd.Rule   // of the meta cluster
	Bare      bool              // see Target
	Moved     bool              // the meta cluster begins with one more member, which is removed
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
	c := &Cluster{Target: Target{MaxTxnOps: l.MaxTxnOps, Sharding: l.Sharding, Placement: l.Placement, Bare: l.Bare}}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.Stop())
		}
	}()
	if coordinator != "" {
		if c.Coordinator, err = c.start(l.Start, l.CoordinatorDir, ServerConfig{Name: coordinator}); err != nil {
			return nil, err
		}
	}
	for _, name := range names {
		cfg := ServerConfig{Name: name, MaxTxnOps: l.MaxTxnOps}
		if l.Cgroup != nil {
			if cfg.Cgroup, err = l.Cgroup(name); err != nil {
				return nil, err
			}
		}
		endpoint, err := c.start(l.Start, l.Dir, cfg)
		if err != nil {
			return nil, err
		}
		c.Members = append(c.Members, Address{Name: name, Endpoint: endpoint})
	}
	return c, nil
}

// start runs a server in a new directory below parent and returns its endpoint.
func (c *Cluster) start(start func(ServerConfig) (*Server, error), parent string, cfg ServerConfig) (string, error) {
	dir, err := os.MkdirTemp(parent, "metaetcd-bench-")
	if err != nil {
		return "", err
	}
	c.dirs = append(c.dirs, dir)
	cfg.Dir = filepath.Join(dir, cfg.Name)
	s, err := start(cfg)
	if err != nil {
		return "", err
	}
	c.servers = append(c.servers, s)
	return s.Endpoint, nil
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
		wg.Go(func() { errs[i] = s.Stop() })
	}
	wg.Wait()
	for _, dir := range c.dirs {
		errs = append(errs, os.RemoveAll(dir))
	}
	return errors.Join(errs...)
}
