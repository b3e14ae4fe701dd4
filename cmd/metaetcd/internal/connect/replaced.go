package connect

import (
	"context"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/configfile"
)

// NewEtcd returns a client for the etcd that is to replace a member, with the
// member's configured credentials. Without endpoints, that etcd is at the
// member's configured address, or else at its recorded one. Close closes the
// client.
func (c *Clusters) NewEtcd(ctx context.Context, m configfile.Member) (*clientv3.Client, error) {
	if len(m.Endpoints) == 0 {
		if client := c.configured(m.Name); client != nil {
			return client, nil
		}
		t, err := c.Topology(ctx)
		if err != nil {
			return nil, err
		}
		if t.NumberOf(m.Name) == 0 {
			return nil, fmt.Errorf("there is no member %q: want one of %q", m.Name, t.Layout().Names())
		}
		if m.Endpoints = t.State().Endpoints[m.Name]; len(m.Endpoints) == 0 {
			return nil, cli.Usagef("the configuration does not list the member %q: give it as NAME=URL", m.Name)
		}
	}
	to := c.Listed(m.Name).Cluster
	to.Endpoints = m.Endpoints
	client, err := c.DialCluster(ctx, to, configfile.Credentials{})
	if err != nil {
		return nil, fmt.Errorf("member %s: %w", m.Name, err)
	}
	return client, nil
}
