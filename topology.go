package metaetcd

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
)

// Topology describes a meta cluster: its members, and where its keys live.
type Topology struct {
	ClusterID uint64
	// Version numbers the layouts of the meta cluster, from 1.
	Version   uint64
	Members   []MemberInfo // sorted by name
	Sharding  Sharding
	Placement []Rule // in key order, each before the rules within it
}

// MemberInfo describes a member.
type MemberInfo struct {
	Name      string
	Endpoints []string
	State     MemberState
	Slots     int // how many slots it owns, including those of rules
}

// MemberState is a member's role in the meta cluster.
type MemberState string

// MemberActive is the state of a member that serves its share of the keys.
const MemberActive MemberState = "active"

// Topology returns the current topology.
func (c *Client) Topology(ctx context.Context) (Topology, error) {
	if _, err := c.engine.Feeds.Wait(ctx); err != nil {
		return Topology{}, publicError(err)
	}
	in := c.engine.Topology()
	t := Topology{ClusterID: in.ClusterID, Version: 1, Sharding: Sharding{Segments: in.Record.Segments, Separator: in.Record.Separator, Slots: in.Slots}}
	for i, name := range in.Names {
		t.Members = append(t.Members, MemberInfo{Name: name, Endpoints: c.engine.Endpoints(name), State: MemberActive, Slots: len(in.Ring.SlotsOf(i))})
	}
	for _, r := range topology.RulesOf(in.Record) {
		t.Placement = append(t.Placement, Rule(r))
	}
	return t, nil
}
