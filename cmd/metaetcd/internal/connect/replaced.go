package connect

import (
	"context"
	"fmt"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/format"
)

// AtOwnAddress returns a client for whatever etcd is at a member's configured
// address, or else at the address that t records. t is zero if there is no topology.
func (c *Clusters) AtOwnAddress(ctx context.Context, t format.TopologyRecord, name string) (*clientv3.Client, error) {
	i, recorded := slices.Index(names(c.listed), name), t.State().Endpoints[name]
	switch {
	case i >= 0:
	case t.ClusterID != 0 && t.NumberOf(name) == 0:
		return nil, fmt.Errorf("there is no member %q: want one of %q", name, t.Layout().Names())
	case len(recorded) == 0:
		return nil, cli.Usagef("the configuration does not list the member %q: give it as NAME=URL", name)
	}
	conn, err := c.Directory().Member(ctx, t, name)
	switch {
	case i >= 0 && (err != nil || conn.Client != c.listed[i].Client):
		// The configuration may be behind or ahead, and the etcd there may be a predecessor.
		return nil, fmt.Errorf("member %s was last replaced at %s, but the configuration has %s: name its new etcd with NAME=URL",
			name, strings.Join(recorded, ","), strings.Join(c.listed[i].Client.Endpoints(), ","))
	case err != nil:
		return nil, err
	}
	return conn.Client, nil
}

// DialMember creates a client for m's endpoints, with the credentials that the
// configuration gives the member of that name. Close closes it.
func (c *Clusters) DialMember(ctx context.Context, m configfile.Member) (*clientv3.Client, error) {
	to := c.Listed(m.Name).Cluster
	to.Endpoints = m.Endpoints
	client, err := c.DialCluster(ctx, to, configfile.Credentials{})
	if err != nil {
		return nil, fmt.Errorf("member %s: %w", m.Name, err)
	}
	return client, nil
}

// AlreadyConfigured replaces the advice to edit a configuration that needs no edit.
const AlreadyConfigured = "This configuration file needs no change. Update any other that lists old endpoints."

// CompareEndpoints compares a cluster's new endpoints with the configuration. It reports
// whether that lacks one of them, and whether it lists others. An empty name means
// the coordinator.
func (c *Clusters) CompareEndpoints(member string, endpoints []string) (lacks, hasOthers bool) {
	var listed []string
	if member == "" {
		listed = c.dialed.Coordinator.Endpoints()
	}
	for _, m := range c.dialed.Members {
		if member != "" && m.Name == member {
			listed = m.Client.Endpoints()
		}
	}
	exceeds := func(a, b []string) bool {
		return slices.ContainsFunc(a, func(endpoint string) bool { return !slices.Contains(b, endpoint) })
	}
	return exceeds(endpoints, listed), exceeds(listed, endpoints)
}
