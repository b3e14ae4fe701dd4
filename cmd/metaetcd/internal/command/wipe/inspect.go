package wipe

import (
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/roster"
	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/scan"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// site is what the configured clusters hold. Only a record proves that an etcd's data is
// the meta cluster's, so an etcd without one is never changed.
type site struct {
	id          uint64    // of the meta cluster, or 0 if no member has a record
	members     []*member // those that have a record
	coordinator bulk.Etcd
	hasClock    bool
}

// member is an etcd that holds a part of a meta cluster, or of an unfinished import.
type member struct {
	bulk.Etcd
	etcdID   uint64
	record   *mvccpb.KeyValue // `topology`, or else `import`; nil if it has neither
	topology format.TopologyRecord
	// mayComplete is true if its unfinished import could be completed without deleted keys:
	// it would copy no more, or its importer could not be stopped.
	mayComplete bool

	hasFence bool // processes can use it
	keys     int64
}

func (m *member) isImporting() bool { return string(m.record.Key) == format.KeyImport }

// inspect reads all configured clusters. It fails unless they hold one whole meta cluster,
// and nothing else.
func inspect(ctx context.Context, clusters *connect.Clusters) (*site, error) {
	reading, cancel := context.WithTimeout(ctx, clusters.Timeout())
	defer cancel()
	s := &site{}
	var configured []string
	for _, c := range clusters.Members {
		m, err := inspectMember(reading, c.Name, wire.KV(c.Client))
		if err != nil {
			return nil, clusters.TimedOut(ctx, "reading the members", err)
		}
		configured = append(configured, c.Name)
		switch {
		case m.record == nil && m.keys > 0:
			return nil, fmt.Errorf("member %s has %d keys, but is not part of a meta cluster: correct its endpoints", m.Name, m.keys)
		case m.record == nil:
			continue
		case s.id != 0 && m.topology.ClusterID != s.id:
			return nil, fmt.Errorf("the members %s and %s belong to different meta clusters: correct their endpoints", s.members[0].Name, m.Name)
		}
		m.KV = wire.KVOf(c.Client, topology.EtcdIdentity(m.etcdID))
		s.id = m.topology.ClusterID
		s.members = append(s.members, m)
	}
	seen, err := wire.RetryTransient(reading, func(ctx context.Context) (clock.Inspection, error) {
		return clock.Inspect(ctx, wire.KV(clusters.Coordinator), s.id)
	})
	switch {
	case err != nil:
		return nil, clusters.TimedOut(ctx, "reading the coordinator", err)
	case s.id == 0 && seen.Cluster != 0:
		return nil, fmt.Errorf("the coordinator serves the meta cluster %x, which these members are not part of", seen.Cluster)
	case s.id == 0:
		return s, nil
	}
	s.hasClock = seen.Cluster != 0
	s.coordinator.KV = wire.KVOf(clusters.Coordinator, clock.Identity{ClusterID: s.id, CoordinatorID: seen.EtcdID})
	return s, s.checkConfigured(configured, seen.EtcdID)
}

func inspectMember(ctx context.Context, name string, kv pb.KVClient) (*member, error) {
	m := &member{Name: name, KV: kv}
	keys := scan.UserKeys()
	resp, err := m.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		request.Get(format.KeyTopology), request.Get(format.KeyImport), request.Get(format.KeyFence),
		request.Range(&pb.RangeRequest{Key: keys.Key, RangeEnd: keys.End, CountOnly: true}),
	}})
	if err != nil {
		return nil, err
	}
	m.etcdID = resp.Header.GetClusterId()
	m.hasFence = request.Found(resp.Responses[2]) != nil
	m.keys = resp.Responses[3].GetResponseRange().Count
	if m.record = request.Found(resp.Responses[0]); m.record != nil {
		m.topology, err = format.ParseTopology(m.record.Value)
	} else if m.record = request.Found(resp.Responses[1]); m.record != nil {
		var importing format.ImportRecord
		importing, err = format.ParseImport(m.record.Value)
		m.topology = importing.Topology
		m.mayComplete = importing.Revision != 0 || importing.Replaces != nil
	}
	return m, wire.WithMember(name, err)
}

// checkConfigured fails if the meta cluster has a member that is not configured, or
// another coordinator, on which its processes would be listed.
func (s *site) checkConfigured(names []string, coordinatorID uint64) error {
	newest := s.members[0].topology
	for _, m := range s.members {
		if m.topology.Version() > newest.Version() {
			newest = m.topology
		}
	}
	for _, name := range slices.Concat(newest.Layout().Names(), newest.Joining()) {
		if !slices.Contains(names, name) {
			return fmt.Errorf("the meta cluster also has the member %q: add it to the configuration", name)
		}
	}
	if s.isUsable() && newest.CoordinatorID != coordinatorID {
		return topology.WrongCoordinator(newest, fmt.Sprintf("%x", coordinatorID))
	}
	return nil
}

// isUsable reports whether a process could be using a member.
func (s *site) isUsable() bool {
	return slices.ContainsFunc(s.members, func(m *member) bool { return m.hasFence && !m.isImporting() })
}

func (s *site) names() (names []string) {
	for _, m := range s.members {
		names = append(names, m.Name)
	}
	return names
}

func (s *site) keys() (keys int64) {
	for _, m := range s.members {
		keys += m.keys
	}
	return keys
}

// checkUnused is checkNoProcess. A coordinator without a clock may just have lost its
// data, so it first gives any processes the time to list themselves again.
func (s *site) checkUnused(ctx context.Context, clusters *connect.Clusters) error {
	if s.isUsable() && !s.hasClock {
		if err := syncutil.Pause(ctx, registry.TTL); err != nil {
			return err
		}
	}
	return checkNoProcess(ctx, clusters)
}

// checkNoProcess fails if the coordinator lists a process.
func checkNoProcess(ctx context.Context, clusters *connect.Clusters) error {
	running, err := roster.Processes(ctx, clusters)
	if err != nil || len(running) == 0 {
		return err
	}
	return fmt.Errorf("the meta cluster is in use by %d processes, such as pid %d on %q: stop them all, and run nodes without --serve; "+
		"a process that was killed stays listed for %v", len(running), running[0].PID, running[0].Host, registry.TTL)
}
