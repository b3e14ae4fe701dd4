package connect

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Topology returns the topology record that is in force, even if the
// configuration is that of an earlier layout. One member is enough. It returns
// ErrNoMetaCluster if all configured members respond and none has a record.
func (c *Clusters) Topology(ctx context.Context) (format.TopologyRecord, error) {
	return c.topology(ctx, 0)
}

// topology is Topology. Unless coordinator is 0, it ignores members whose record
// has another cluster ID for the coordinator.
func (c *Clusters) topology(ctx context.Context, coordinator uint64) (format.TopologyRecord, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	t, err := c.anyTopology(ctx, coordinator)
	if err != nil {
		return t, err
	}
	return c.latest(ctx, t), nil
}

// anyTopology returns the record of the first configured member that responds
// with one or, if they are slow to, the coordinator's copy.
func (c *Clusters) anyTopology(ctx context.Context, coordinator uint64) (format.TopologyRecord, error) {
	type result struct {
		topology format.TopologyRecord
		err      error
	}
	results := make(chan result, len(c.listed))
	for _, m := range c.listed {
		go func() {
			var a result
			a.topology, a.err = topologyOf(ctx, m)
			if a.err == nil && coordinator != 0 && a.topology.CoordinatorID != coordinator {
				a.err = ErrNoMetaCluster
			}
			results <- a
		}()
	}
	none, fallback := ErrNoMetaCluster, c.fallback(ctx)
	for range c.listed {
		var a result
		select {
		case a = <-results:
		case a.topology = <-fallback:
		}
		if a.err == nil || errors.Is(a.err, format.ErrTopologyFormat) {
			// all members have the same format
			return a.topology, a.err
		}
		// An error that a member returned is more informative than a timeout.
		if !errors.Is(a.err, ErrNoMetaCluster) && (errors.Is(none, ErrNoMetaCluster) || errors.Is(none, context.DeadlineExceeded)) {
			none = a.err
		}
	}
	if errors.Is(none, ErrNoMetaCluster) {
		return c.afterAllLeft(ctx)
	}
	return format.TopologyRecord{}, none
}

// afterAllLeft returns the coordinator's copy if it shows that the configured
// members are empty because they have left. Otherwise it returns ErrNoMetaCluster.
func (c *Clusters) afterAllLeft(ctx context.Context) (format.TopologyRecord, error) {
	ctx, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	t, err := c.coordinatorCopy(ctx)
	if err != nil || slices.ContainsFunc(c.listed, func(m metaetcd.Member) bool { return !slices.Contains(t.State().Removed, m.Name) }) {
		return format.TopologyRecord{}, ErrNoMetaCluster
	}
	return t, nil
}

func topologyOf(ctx context.Context, m metaetcd.Member) (format.TopologyRecord, error) {
	kv := wire.KV(m.Client) // reconnects quickly
	resp, err := member.RetryTransient(ctx, func(ctx context.Context) (*pb.RangeResponse, error) {
		return kv.Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyTopology)})
	})
	switch {
	case err != nil && ctx.Err() != nil:
		return format.TopologyRecord{}, fmt.Errorf("member %s does not respond: %w (last error: %w)",
			m.Name, ctx.Err(), err)
	case err != nil:
		return format.TopologyRecord{}, wire.WithMember(m.Name, err)
	case len(resp.Kvs) == 0:
		return format.TopologyRecord{}, ErrNoMetaCluster
	}
	topology, err := format.ParseTopology(resp.Kvs[0].Value)
	if err != nil {
		return format.TopologyRecord{}, fmt.Errorf("member %s: %w", m.Name, err)
	}
	return topology, nil
}

// Slots returns the number of slots of each member, including those of rules.
func Slots(t format.TopologyRecord) (map[string]int, error) {
	places, err := topology.RingOf(t)
	if err != nil {
		return nil, err
	}
	slots := map[string]int{}
	for i, name := range places.Names() {
		slots[name] = len(places.SlotsOf(i))
	}
	return slots, nil
}
