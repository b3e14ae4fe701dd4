package connect

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// grace is how long to wait for a member once another cluster has shown that the
// layout has changed. The member may have left and been switched off.
const grace = time.Second

// Follow is like [Clusters.Topology], and also sets c.Members to the members of
// the layout in force. It fails if the configuration names a member that the
// meta cluster never had. If the layout has never changed, c.Members stays as
// configured. Follow is not safe for concurrent use.
func (c *Clusters) Follow(ctx context.Context) (format.TopologyRecord, error) {
	t, err := c.Topology(ctx)
	if err != nil || t.Resharding == nil {
		return t, err
	}
	if _, err := topology.CheckConfig(t, names(c.listed), topology.Spec{}); err != nil {
		return t, err
	}
	members, err := c.MembersOf(ctx, t, t.Layout().Names())
	if err == nil {
		c.Members = members
	}
	return t, err
}

func names(members []metaetcd.Member) (all []string) {
	for _, m := range members {
		all = append(all, m.Name)
	}
	return all
}

// MembersOf returns clients for members that t names, which may also be joining
// or retired. See [Clusters.Client].
func (c *Clusters) MembersOf(ctx context.Context, t format.TopologyRecord, names []string) ([]metaetcd.Member, error) {
	members := make([]metaetcd.Member, len(names))
	for i, name := range names {
		client, err := c.Client(ctx, metaetcd.MemberInfo{Name: name, Endpoints: t.State().Endpoints[name]})
		if err != nil {
			return nil, err
		}
		members[i] = metaetcd.Member{Name: name, Client: client}
	}
	return members, nil
}

// Client returns the configured client of a member. If there is none, it dials
// m.Endpoints with the default credentials, once. Close closes the client. It is
// safe for concurrent use, and does not wait for the member to come up.
func (c *Clusters) Client(ctx context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
	if i := slices.Index(names(c.listed), m.Name); i >= 0 {
		return c.listed[i].Client, nil
	}
	if len(m.Endpoints) == 0 {
		return nil, &topology.Error{Kind: topology.ErrMissingMember, Member: m.Name}
	}
	key := m.Name + "=" + strings.Join(m.Endpoints, ",") // an abort frees the name for another etcd
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.added[key] == nil {
		client, err := c.dialed.Config.Dial(ctx, m)
		if err != nil {
			return nil, fmt.Errorf("member %s, which the configuration does not list: %w", m.Name, err)
		}
		c.added[key] = client
	}
	return c.added[key], nil
}

// coordinatorCopy returns the topology that the coordinator has noted, which may
// be outdated. It returns ErrNoMetaCluster if the layout has never changed.
func (c *Clusters) coordinatorCopy(ctx context.Context) (format.TopologyRecord, error) {
	kv := wire.KV(c.Coordinator)
	stored, err := member.RetryTransient(ctx, func(ctx context.Context) ([]byte, error) {
		return clock.ReadLayout(ctx, kv)
	})
	switch {
	case err != nil:
		return format.TopologyRecord{}, err
	case stored == nil:
		return format.TopologyRecord{}, ErrNoMetaCluster
	}
	return format.ParseTopology(stored)
}

// fallback delivers the coordinator's copy after the grace period, if it has one.
// The members come first, because the coordinator may be the wrong one.
func (c *Clusters) fallback(ctx context.Context) <-chan format.TopologyRecord {
	found := make(chan format.TopologyRecord, 1)
	go func() {
		if syncutil.Pause(ctx, min(grace, c.timeout/2)) != nil {
			return
		}
		if t, err := c.coordinatorCopy(ctx); err == nil {
			found <- t
		}
	}()
	return found
}

// latest returns the version of t that is in force.
func (c *Clusters) latest(ctx context.Context, t format.TopologyRecord) format.TopologyRecord {
	for t.Resharding != nil {
		later, ok := c.later(ctx, t)
		if !ok {
			break
		}
		t = later
	}
	return t
}

// later looks for a later version than t on its members and the coordinator. The
// next version commits on the home member, so that one's response is final.
func (c *Clusters) later(ctx context.Context, t format.TopologyRecord) (later format.TopologyRecord, ok bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	found := make(chan format.TopologyRecord, len(t.Members)+1)
	report := func(has format.TopologyRecord, err error) {
		if err == nil && has.ClusterID == t.ClusterID {
			found <- has
		}
	}
	go func() {
		has, err := c.coordinatorCopy(ctx)
		has.Member = ""
		report(has, err)
	}()
	for _, name := range t.Layout().Names() {
		if members, err := c.MembersOf(ctx, t, []string{name}); err == nil {
			go func() { report(topologyOf(ctx, members[0])) }()
		}
	}
	var enough <-chan time.Time
	for {
		select {
		case has := <-found:
			if has.Version() > t.Version() || has.Member == t.Home() {
				return has, has.Version() > t.Version()
			}
			if enough == nil {
				enough = time.After(grace)
			}
		case <-enough:
			return t, false
		case <-ctx.Done():
			return t, false
		}
	}
}
