package upgrade

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// inspect reads each member's phase and checks that the clusters form exactly
// one meta cluster. It writes nothing.
func inspect(ctx context.Context, clusters *connect.Clusters) (*upgrade, error) {
	u := &upgrade{coordinator: newCluster("", wire.KV(clusters.Coordinator), clusters.Timeout())}
	var names []string
	for i, m := range clusters.Members {
		names = append(names, m.Name)
		u.members = append(u.members, &member{
			cluster: newCluster(m.Name, wire.KV(m.Client), clusters.Timeout()), client: m.Client, index: i,
		})
	}
	if err := u.each(ctx, func(ctx context.Context, m *member) error { return m.inspect(ctx) }); err != nil {
		return nil, err
	}
	if u.count(empty) == len(u.members) {
		return nil, connect.ErrNoMetaCluster
	}
	u.topology = u.members[0].topology
	if err := u.inOrder(func(m *member) error { return u.checkMember(m, names) }); err != nil {
		return nil, err
	}
	if u.count(original) > 0 && u.count(current) > 0 {
		return nil, errors.New("some members are upgraded and others are not: restore all members from backups of the same time")
	}
	given, _, err := clusters.Config(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkSharding(given.Sharding, u.topology); err != nil {
		return nil, err
	}
	if u.ring, err = keyspace.NewRing(names, u.topology.Slots, topology.PolicyOf(u.topology)); err != nil {
		return nil, err
	}
	return u, u.checkCoordinator(ctx)
}

// inspect reads the member's topology and progress records.
func (m *member) inspect(ctx context.Context) error {
	values, rev, err := m.get(ctx, format.KeyTopology, keyProgress)
	if err != nil || values[0] == nil {
		return err
	}
	m.rev, m.rawTopology = rev, values[0]
	m.topology, err = format.ParseTopology(m.rawTopology)
	if !errors.Is(err, format.ErrTopologyFormat) || m.topology.Format != oldFormat {
		m.phase = current
		return err
	}
	old, err := parseOldTopology(m.rawTopology)
	if err != nil {
		return err
	}
	m.phase, m.topology = original, old.upgraded()
	if old.Upgrading {
		m.phase = frozen
		m.progress, err = parseProgress(values[1])
	}
	return err
}

func (u *upgrade) checkMember(m *member, names []string) error {
	var recorded []string
	for _, r := range m.topology.Members {
		recorded = append(recorded, r.Name)
	}
	slices.Sort(recorded)
	want := u.topology
	want.Member = m.Name
	switch {
	case m.phase == empty:
		return errors.New("it holds no meta cluster: check its URLs")
	case m.topology.Member != m.Name:
		return fmt.Errorf("its URLs lead to the member %s", m.topology.Member)
	case !slices.Equal(recorded, names):
		return fmt.Errorf("the meta cluster has the members %v, but %v were given", recorded, names)
	case !bytes.Equal(m.topology.Encode(), want.Encode()):
		return fmt.Errorf("it belongs to another meta cluster than the member %s", u.members[0].Name)
	}
	return nil
}

// checkSharding rejects flags that differ from the recorded sharding, because
// an upgrade moves no keys.
func checkSharding(given metaetcd.Sharding, t format.TopologyRecord) error {
	if given.Slots != 0 && given.Slots != t.Slots ||
		given.Segments != 0 && given.Segments != t.Segments ||
		given.Separator != 0 && t.Segments > 0 && given.Separator != t.Separator {
		return fmt.Errorf("an upgrade keeps the recorded sharding (%d slots, %d segments): omit --slots, --segments and --separator", t.Slots, t.Segments)
	}
	return nil
}

func (u *upgrade) checkCoordinator(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, u.coordinator.Patience)
	defer cancel()
	found, err := clock.Inspect(ctx, u.coordinator.KV, u.topology.ClusterID)
	if err == nil && found.EtcdID != u.topology.CoordinatorID {
		err = fmt.Errorf("the coordinator is the etcd cluster %x, but the members have recorded %x",
			found.EtcdID, u.topology.CoordinatorID)
	}
	return err
}
