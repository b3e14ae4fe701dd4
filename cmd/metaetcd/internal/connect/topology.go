package connect

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Topology is what the members have recorded about the meta cluster, from whichever member tells it first; they are waited for until the timeout.
// It is ErrNoMetaCluster when all of them have answered and none has a record.
func (c *Clusters) Topology(ctx context.Context) (format.TopologyRecord, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	type answer struct {
		topology format.TopologyRecord
		err      error
	}
	answers := make(chan answer, len(c.Members))
	for _, m := range c.Members {
		go func() {
			var a answer
			a.topology, a.err = topologyOf(ctx, m)
			answers <- a
		}()
	}
	none := ErrNoMetaCluster
	for range c.Members {
		a := <-answers
		if a.err == nil || errors.Is(a.err, format.ErrTopologyFormat) { // the others have the same format
			return a.topology, a.err
		}
		// What a member has answered tells more than that another one does not.
		if !errors.Is(a.err, ErrNoMetaCluster) && (errors.Is(none, ErrNoMetaCluster) || errors.Is(none, context.DeadlineExceeded)) {
			none = a.err
		}
	}
	return format.TopologyRecord{}, none
}

func topologyOf(ctx context.Context, m metaetcd.Member) (format.TopologyRecord, error) {
	kv := wire.KV(m.Client) // which connects again soon
	resp, err := member.Persist(ctx, func(ctx context.Context) (*pb.RangeResponse, error) {
		return kv.Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyTopology)})
	})
	switch {
	case err != nil && ctx.Err() != nil:
		return format.TopologyRecord{}, fmt.Errorf("member %s does not answer: %w (last error: %w)", m.Name, ctx.Err(), err)
	case err != nil:
		return format.TopologyRecord{}, wire.Name(m.Name, err)
	case len(resp.Kvs) == 0:
		return format.TopologyRecord{}, ErrNoMetaCluster
	}
	topology, err := format.ParseTopology(resp.Kvs[0].Value)
	if err != nil {
		return format.TopologyRecord{}, fmt.Errorf("member %s: %w", m.Name, err)
	}
	return topology, nil
}

// Slots is the number of slots that each member has.
func Slots(t format.TopologyRecord) (map[string]int, error) {
	names := make([]string, len(t.Members))
	for i, m := range t.Members {
		names[i] = m.Name
	}
	places, err := keyspace.NewRing(names, t.Slots, topology.PolicyOf(t))
	if err != nil {
		return nil, err
	}
	slots := map[string]int{}
	for i, name := range places.Names() {
		slots[name] = len(places.SlotsOf(i))
	}
	return slots, nil
}
