package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"

	"github.com/metaetcd/metaetcd"
)

// cluster holds the meta cluster's servers, and a plain etcd for comparison.
type cluster struct {
	coordinator *server
	members     []*server
	plain       *server
	file        string // names the meta cluster's servers
}

// startCluster starts all servers at once.
func startCluster() (_ *cluster, err error) {
	c := &cluster{}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.remove())
		}
	}()
	if c.coordinator, err = newServer("coordinator"); err != nil {
		return nil, err
	}
	c.coordinator.noFsync = true // its data can be rebuilt
	for _, name := range []string{"ash", "birch", "cedar"} {
		m, err := newServer(name)
		if err != nil {
			return nil, err
		}
		c.members = append(c.members, m)
	}
	if c.plain, err = newServer("plain"); err != nil {
		return nil, err
	}
	if err := each(c.servers(), (*server).start); err != nil {
		return c, err
	}
	return c, c.writeFile()
}

// writeFile writes the configuration file, which an operator would provide.
func (c *cluster) writeFile() error {
	var text bytes.Buffer
	fmt.Fprintf(&text, "coordinator: {endpoints: [%q]}\nmembers:\n", &c.coordinator.addr)
	for _, m := range c.members {
		fmt.Fprintf(&text, "  - {name: %s, endpoints: [%q]}\n", m.name, &m.addr)
	}
	c.file = filepath.Join(c.coordinator.dir, "metaetcd.yaml")
	return os.WriteFile(c.file, text.Bytes(), 0o600)
}

func (c *cluster) servers() []*server {
	all := append([]*server{c.coordinator}, c.members...)
	if c.plain != nil {
		all = append(all, c.plain)
	}
	return all
}

func (c *cluster) remove() error { return each(c.servers(), (*server).remove) }

// each calls f for all servers concurrently.
func each(servers []*server, f func(*server) error) error {
	errs := make([]error, len(servers))
	var wg sync.WaitGroup
	for i, s := range servers {
		wg.Go(func() { errs[i] = f(s) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// client is a user of the meta cluster, as independent as a separate process.
type client struct {
	*metaetcd.Client
	name string
}

// open shows all the code needed to open a meta cluster.
func (c *cluster) open(ctx context.Context, name string) (*client, error) {
	meta, err := metaetcd.Connect(ctx, c.file)
	if err != nil {
		return nil, err
	}
	return &client{meta, name}, nil
}
