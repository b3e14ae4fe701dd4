package connect

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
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

// Follow is like [Clusters.Topology], and also sets c.Members and c.Coordinator
// to those in force. It fails if the configuration names a member that the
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
	c.FollowCoordinator(ctx, t)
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
// or retired. A member gets its configured client, unless it has none or was
// replaced at another address. Then its recorded endpoints are dialed, once.
// Close closes the clients. MembersOf is safe for concurrent use, and does not
// wait for a member to come up.
func (c *Clusters) MembersOf(ctx context.Context, t format.TopologyRecord, names []string) ([]metaetcd.Member, error) {
	members := make([]metaetcd.Member, len(names))
	for i, name := range names {
		client := c.configured(name)
		if client == nil || c.outdated(ctx, t, name) {
			var err error
			if client, err = c.DialRecorded(ctx, name, t.State().Endpoints[name]); err != nil {
				return nil, err
			}
		}
		members[i] = metaetcd.Member{Name: name, Client: client}
	}
	return members, nil
}

// configured returns the configuration's client of a member, or nil.
func (c *Clusters) configured(name string) *clientv3.Client {
	if i := slices.Index(names(c.listed), name); i >= 0 {
		return c.listed[i].Client
	}
	return nil
}

// outdated reports whether a member was replaced, and its configured client does
// not lead to the new etcd. Endpoints that differ from the recorded ones prove
// nothing, because they may be those of a proxy.
func (c *Clusters) outdated(ctx context.Context, t format.TopologyRecord, name string) bool {
	client, id := c.configured(name), topology.IdentityByName(t, name)
	if t.State().Cuts[name].Run == "" || slices.Equal(client.Endpoints(), t.State().Endpoints[name]) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	_, err := wire.KVOf(client, id).Range(ctx, id.Probe())
	return err != nil
}

// DialRecorded returns a client for the endpoints that the topology records for a
// member. Close closes it.
func (c *Clusters) DialRecorded(ctx context.Context, name string, endpoints []string) (*clientv3.Client, error) {
	if len(endpoints) == 0 {
		return nil, &topology.Error{Kind: topology.ErrMissingMember, Member: name}
	}
	key := name + "=" + strings.Join(endpoints, ",") // an abort frees the name for another etcd
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.added[key] == nil {
		client, err := c.dialed.Config.Dial(ctx, metaetcd.MemberInfo{Name: name, Endpoints: endpoints})
		if err != nil {
			return nil, fmt.Errorf("member %s, at endpoints that the configuration does not list: %w", name, err)
		}
		c.added[key] = client
	}
	return c.added[key], nil
}

// coordinatorCopy returns the topology that the coordinator has noted, which may
// be outdated. It returns ErrNoMetaCluster if the layout has never changed.
func (c *Clusters) coordinatorCopy(ctx context.Context) (format.TopologyRecord, error) {
	kv := wire.KV(c.dialed.Config.Coordinator) // Follow may change c.Coordinator meanwhile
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
	for {
		later, ok := c.later(ctx, t)
		if !ok {
			return t
		}
		t = later
	}
}

// later looks for a later version than t on its members and the coordinator. No
// single response is final: even the home may be an etcd that was replaced and
// has returned.
func (c *Clusters) later(ctx context.Context, t format.TopologyRecord) (later format.TopologyRecord, ok bool) {
	var wg sync.WaitGroup
	defer wg.Wait() // so that none dials after Close
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	names := t.Layout().Names()
	found := make(chan format.TopologyRecord, len(names)+1)
	report := func(has format.TopologyRecord, err error) {
		if err != nil || has.ClusterID != t.ClusterID {
			has = format.TopologyRecord{}
		}
		found <- has
	}
	wg.Go(func() {
		has, err := c.coordinatorCopy(ctx)
		has.Member = ""
		report(has, err)
	})
	for _, name := range names {
		wg.Go(func() {
			if members, err := c.MembersOf(ctx, t, []string{name}); err != nil {
				report(t, err)
			} else {
				report(topologyOf(ctx, members[0]))
			}
		})
	}
	var enough <-chan time.Time
	for range cap(found) {
		select {
		case has := <-found:
			if has.Version() > t.Version() {
				return has, true
			}
			if enough == nil && has.ClusterID != 0 {
				enough = time.After(grace)
			}
		case <-enough:
			return t, false
		case <-ctx.Done():
			return t, false
		}
	}
	return t, false
}
