//go:build linux

package main

import (
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/port"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	coordinator = "coordinator"
	plainEtcd   = "plain"
)

// cluster is the servers of one etcd.
type cluster []rig.ServerConfig

// endpoints returns its client URLs, separated by commas.
func (c cluster) endpoints() string {
	var urls []string
	for _, server := range c {
		scheme := "http://"
		if server.Replica != nil {
			scheme = "https://"
		}
		urls = append(urls, scheme+server.Listen)
	}
	return strings.Join(urls, ",")
}

// plan adds an empty etcd, which start then starts.
func (s *site) plan(name, cgroup string) error {
	token := rand.Text()[:8] // It decides the cluster ID, which must be new.
	servers := make(cluster, 1)
	if s.deployed {
		servers = make(cluster, 3)
	}
	for i := range servers {
		address, err := port.FreeAddress()
		if err != nil {
			return err
		}
		server := fmt.Sprint(name, "-", i)
		servers[i] = rig.ServerConfig{Name: server, Dir: s.path(server + "-" + token), Listen: address, Cgroup: cgroup}
	}
	s.Etcds[name] = servers
	if !s.deployed {
		return nil
	}
	return servers.replicate(token, s.certificate)
}

// replicate makes the servers each other's peers.
func (c cluster) replicate(token string, certificate rig.Certificate) (err error) {
	var peers []string
	for i := range c {
		r := &rig.Replica{Token: token, Certificate: certificate}
		if r.Peer, err = port.FreeAddress(); err != nil {
			return err
		}
		if r.HTTP, err = port.FreeAddress(); err != nil {
			return err
		}
		c[i].Replica = r
		peers = append(peers, c[i].Name+"=https://"+r.Peer)
	}
	for _, server := range c {
		server.Replica.Cluster = strings.Join(peers, ",")
	}
	return nil
}

func (s *site) servers() []rig.ServerConfig {
	return slices.Concat(slices.Collect(maps.Values(s.Etcds))...)
}

// start starts the servers that are not running.
func (s *site) start() error {
	stopped := slices.DeleteFunc(s.servers(), func(cfg rig.ServerConfig) bool { return s.running[cfg.Name] != nil })
	servers := make([]*rig.Server, len(stopped))
	err := syncutil.FanOutAll(len(stopped), func(i int) (err error) {
		servers[i], err = rig.Process(stopped[i])
		return err
	})
	for i, cfg := range stopped {
		if servers[i] != nil {
			s.running[cfg.Name] = servers[i]
		}
	}
	return errors.Join(err, s.saveState())
}

// destroy kills an etcd, and deletes its data. With gigabytes of data, a graceful
// stop can take longer than the rig allows.
func (s *site) destroy(name string) (err error) {
	for _, cfg := range s.Etcds[name] {
		if server := s.running[cfg.Name]; server != nil {
			err = errors.Join(err, syscall.Kill(server.PID, syscall.SIGKILL))
			_ = server.Stop() // It waits for the exit, and its error only reports the signal.
		}
		err = errors.Join(err, os.RemoveAll(cfg.Dir))
		delete(s.running, cfg.Name)
	}
	delete(s.Etcds, name)
	return err
}

func (s *site) destroyAll() (err error) {
	for name := range s.Etcds {
		err = errors.Join(err, s.destroy(name))
	}
	s.CompactTo = 0
	return err
}

// startEmpty replaces all etcds with empty ones for a meta cluster. Unless group
// is nil, it gives each member a control group.
func (s *site) startEmpty(members int, rules []metaetcd.Rule, group func(name string) (string, error)) (err error) {
	if err := s.destroyAll(); err != nil {
		return err
	}
	s.Rules = rules
	if err := s.plan(coordinator, ""); err != nil {
		return err
	}
	for _, name := range rig.MemberNames(members) {
		var cgroup string
		if group != nil {
			if cgroup, err = group(name); err != nil {
				return err
			}
		}
		if err := s.plan(name, cgroup); err != nil {
			return err
		}
	}
	return s.start()
}

// target returns the etcds that clients are configured with. They learn of the
// added member from the topology.
func (s *site) target() rig.Target {
	t := rig.Target{Coordinator: s.Etcds[coordinator].endpoints(), Placement: s.Rules, TLS: s.tls}
	for _, name := range slices.Sorted(maps.Keys(s.Etcds)) {
		if name != coordinator && name != addedMember {
			t.Members = append(t.Members, rig.Address{Name: name, Endpoint: s.Etcds[name].endpoints()})
		}
	}
	return t
}

// writeConfig writes the file for --config, and returns its path.
func (s *site) writeConfig() (string, error) {
	t := s.target()
	text := fmt.Appendf(nil, "coordinator: {endpoints: [%s]}\nmembers:\n", t.Coordinator)
	for _, m := range t.Members {
		text = fmt.Appendf(text, "  - {name: %s, endpoints: [%s]}\n", m.Name, m.Endpoint)
	}
	if len(t.Placement) > 0 {
		text = append(text, "placement:\n"...)
	}
	for _, r := range t.Placement {
		text = fmt.Appendf(text, "  - {prefix: %s, members: [%s], segments: %d}\n", r.Prefix, strings.Join(r.Members, ", "), r.Segments)
	}
	if s.deployed {
		text = fmt.Appendf(text, "cacert: %[1]q\ncert: %[1]q\nkey: %[2]q\n", s.certificate.Cert, s.certificate.Key)
	}
	path := s.path("metaetcd.yaml")
	return path, os.WriteFile(path, text, 0o600)
}
