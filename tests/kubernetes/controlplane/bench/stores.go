//go:build linux

package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"

	"github.com/metaetcd/metaetcd/internal/testutil/port"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

// A store starts its etcds, and returns the flags by which API server i finds
// them.
type store struct {
	name  string
	start func(*run, context.Context) (flags func(i int) []string, err error)
}

// The names of the stores.
const (
	oneEtcd     = "one etcd"
	overrides   = "overrides"
	fourMembers = "four members"
)

var stores = []store{
	{oneEtcd, (*run).startOneEtcd},
	{overrides, (*run).startOverrides},
	{fourMembers, (*run).startMembers},
}

// placement keeps leases apart, with the small resources, and spreads pods and
// events over the other members by namespace. It serves both loads.
const placement = `placement:
  - {prefix: /registry/, members: [member-0]}
  - {prefix: /registry/pods/, members: [member-1, member-2, member-3], segments: 4}
  - {prefix: /registry/events/, members: [member-1, member-2, member-3], segments: 4}
`

func same(flags ...string) func(int) []string { return func(int) []string { return flags } }

// startEtcd starts a plain etcd with a disk of its own, and returns its URL.
func (r *run) startEtcd(name string) (string, error) {
	layout := r.layout
	layout.Cgroup = func(string) (string, error) { return r.layout.Cgroup(name) }
	cluster, err := layout.Plain()
	if err != nil {
		return "", err
	}
	r.atEnd(cluster.Stop)
	return "http://" + cluster.Members[0].Endpoint, nil
}

func (r *run) startOneEtcd(context.Context) (func(int) []string, error) {
	url, err := r.startEtcd("all")
	return same("--etcd-servers=" + url), err
}

// startOverrides gives each resource of the load an etcd of its own, which is
// the most that overrides can do. The fourth etcd takes all other resources.
func (r *run) startOverrides(context.Context) (func(int) []string, error) {
	others, err := r.startEtcd("others")
	if err != nil {
		return nil, err
	}
	var overrides []string
	for _, resource := range []string{"coordination.k8s.io/leases", "/pods", "/events"} {
		url, err := r.startEtcd(filepath.Base(resource))
		if err != nil {
			return nil, err
		}
		overrides = append(overrides, resource+"#"+url)
	}
	return same("--etcd-servers="+others, "--etcd-servers-overrides="+strings.Join(overrides, ",")), nil
}

func (r *run) startMembers(ctx context.Context) (func(int) []string, error) {
	rules := placement
	if r.floods {
		rules = floodPlacement
	}
	file, err := r.startClusters(rig.MemberNames(4), rules)
	if err != nil {
		return nil, err
	}
	return r.connectTo(ctx, file)
}

// startClusters starts a coordinator and members, and returns their configuration file.
func (r *run) startClusters(members []string, rules string) (file string, err error) {
	cluster, err := r.layout.Meta(len(members))
	if err != nil {
		return "", err
	}
	r.atEnd(cluster.Stop)
	text := fmt.Appendf(nil, "coordinator: {endpoints: [%q]}\nmembers:\n", "http://"+cluster.Coordinator)
	for i, m := range cluster.Members {
		text = fmt.Appendf(text, "  - {name: %s, endpoints: [%q]}\n", members[i], "http://"+m.Endpoint)
	}
	file = filepath.Join(r.dir, "metaetcd.yaml")
	return file, os.WriteFile(file, append(text, rules...), 0o600)
}

// connectTo returns the flags by which the API servers use the meta cluster of a file.
func (r *run) connectTo(ctx context.Context, file string) (_ func(int) []string, err error) {
	if !r.stock {
		return same("--metaetcd-config=" + file), nil
	}
	urls := make([]string, servers)
	for i := range urls {
		if urls[i], err = r.startServe(ctx, i, file); err != nil {
			return nil, err
		}
	}
	return func(i int) []string { return []string{"--etcd-servers=" + urls[i]} }, nil
}

// startServe starts the `metaetcd serve` of one API server, and returns its URL.
func (r *run) startServe(ctx context.Context, i int, file string) (string, error) {
	address, err := port.FreeAddress()
	if err != nil {
		return "", err
	}
	url := "http://" + address
	p, err := controlplane.StartProcess(filepath.Join(r.logs, fmt.Sprintf("serve-%d.log", i)),
		[]string{r.binaries.Metaetcd, "serve", "--config=" + file, "--listen-client-urls=" + url})
	if err != nil {
		return "", err
	}
	r.atEnd(func() error { p.Kill(); return nil })
	return url, p.Await(ctx, func(ctx context.Context) error {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}
