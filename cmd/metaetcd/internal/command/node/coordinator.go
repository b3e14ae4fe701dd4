package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file has all that a node does with the meta cluster: it looks at the members
// before the coordinator starts again, and has them adopt it afterwards.

const (
	topologyTimeout = 5 * time.Second
	replaceTimeout  = 5 * time.Minute
)

func (s *site) dialMeta(ctx context.Context) (*connect.Clusters, error) {
	flags := connect.AddFlags(pflag.NewFlagSet("", pflag.ContinueOnError))
	flags.DefaultTo(s.file.Clone()) // Dial changes it
	return flags.Dial(ctx, zap.NewNop())
}

// askMembers finds out which coordinator the members record. It believes them only if
// each has exactly one quorum, since an old copy of a member records an old coordinator.
// It checks that before and after it reads, because a copy may come or go meanwhile.
func (s *site) askMembers(ctx context.Context) rules.Verdict {
	lost := s.splitMembers(ctx)
	if len(lost) > 0 {
		return rules.Verdict{Lost: lost}
	}
	v := s.readVerdict(ctx)
	if len(v.Lost) == 0 {
		v.Lost = s.splitMembers(ctx)
	}
	v.Known = len(v.Lost) == 0
	return v
}

// splitMembers returns the names of the members that have several quorums.
func (s *site) splitMembers(ctx context.Context) []string {
	split := make([]string, len(s.clusters))
	_ = syncutil.FanOutAll(len(split), func(i int) error {
		if c := s.clusters[i]; c.name != rules.CoordinatorName && !c.spare && c.probe(ctx, -1).Split() {
			split[i] = c.name
		}
		return nil
	})
	return slices.DeleteFunc(split, func(name string) bool { return name == "" })
}

// readVerdict is askMembers without the search for copies. It goes by the topology,
// because the file may have a member that has left, and lack a member that was added.
func (s *site) readVerdict(ctx context.Context) rules.Verdict {
	reading, cancel := context.WithTimeout(ctx, topologyTimeout)
	defer cancel()
	meta, err := s.dialMeta(reading)
	if err != nil {
		return rules.Verdict{Lost: s.file.Names()}
	}
	defer func() { _ = meta.Close() }()
	// meta.Topology would also wait for the coordinator, which is probably lost.
	t, err := meta.Directory().Any(reading, directory.Search{})
	if errors.Is(err, connect.ErrNoMetaCluster) {
		return rules.Verdict{}
	}
	if err != nil {
		return rules.Verdict{Lost: s.file.Names()}
	}
	for {
		lost, err := lostOf(reading, meta, t)
		if later, outdated := errors.AsType[*topology.LaterVersionError](err); outdated {
			t = later.Record
			continue
		}
		v := rules.Verdict{Recorded: t.CoordinatorID, Lost: lost}
		if len(lost) == 0 {
			v.Obstacle, v.Remedy = describeObstacle(checkAdoption(ctx, meta, t))
		}
		return v
	}
}

// checkAdoption returns nil if the members of t could adopt a new coordinator: each
// accepts writes, and none has lost data. It writes no key.
func checkAdoption(ctx context.Context, meta *connect.Clusters, t format.TopologyRecord) error {
	ctx, cancel := context.WithTimeout(ctx, topologyTimeout)
	defer cancel()
	members, err := meta.MembersOf(ctx, t, t.Layout().Names())
	if err != nil {
		return err
	}
	if err := space.CheckMembers(ctx, members); err != nil {
		return err
	}
	survivors := map[string]pb.KVClient{}
	for _, m := range members {
		survivors[m.Name] = wire.KV(m.Client)
	}
	_, err = damage.Check(ctx, t, nil, survivors)
	return err
}

// describeObstacle turns the result of checkAdoption into the words of a verdict.
func describeObstacle(err error) (obstacle, remedy string) {
	if err == nil {
		return "", ""
	}
	if full, ok := errors.AsType[*space.FullError](err); ok {
		return full.Error(), space.Remedy
	}
	if damaged, ok := errors.AsType[*damage.Error](err); ok {
		return "member " + damaged.Member + " has lost data", "if they are gone for good, run `metaetcd node force coordinator`"
	}
	return err.Error(), "see `metaetcd status` for what the members need"
}

// lostOf returns the members of t that do not serve a linearizable read. It fails as soon
// as one of them has a later version.
func lostOf(ctx context.Context, meta *connect.Clusters, t format.TopologyRecord) ([]string, error) {
	lost := slices.Clone(t.Layout().Names())
	err := syncutil.FanOut(ctx, len(lost), func(ctx context.Context, i int) error {
		has, responds := topologyOn(ctx, meta, t, lost[i])
		if responds {
			lost[i] = ""
		}
		if has.ClusterID == t.ClusterID && has.Version() > t.Version() {
			return &topology.LaterVersionError{Record: has}
		}
		return nil
	})
	return slices.DeleteFunc(lost, func(name string) bool { return name == "" }), err
}

// topologyOn reads the record of one of t's members. It is zero if the member is damaged.
func topologyOn(
	ctx context.Context, meta *connect.Clusters, t format.TopologyRecord, name string,
) (has format.TopologyRecord, responds bool) {
	members, err := meta.MembersOf(ctx, t, []string{name})
	if err != nil {
		return has, false
	}
	resp, err := members[0].Client.Get(clientv3.WithRequireLeader(ctx), format.KeyTopology)
	if err == nil && len(resp.Kvs) > 0 {
		has, _ = format.ParseTopology(resp.Kvs[0].Value)
	}
	return has, err == nil
}

// becomeCoordinator makes the meta cluster adopt a coordinator that the nodes have
// founded anew. done reports that the members record its cluster ID.
func (s *server) becomeCoordinator(ctx context.Context, servers rules.Answers) (done bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, replaceTimeout)
	defer cancel()
	meta, err := s.dialMeta(ctx)
	if err != nil {
		return false, err
	}
	defer func() { _ = meta.Close() }()
	t, err := meta.Topology(ctx)
	if errors.Is(err, connect.ErrNoMetaCluster) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("cannot read which coordinator the members record: %w; `metaetcd status` says what they need", err)
	}
	id, recorded := servers[s.self].ClusterID, t.CoordinatorEndpoints()
	if t.CoordinatorID == id {
		return true, nil
	}
	if !servers.MayAdopt(id) {
		s.chores.note(s.lg, rules.Because(rules.Wait, "this coordinator is new, and is adopted once a majority of its servers has joined"))
		return false, nil
	}
	unlisted := slices.DeleteFunc(slices.Clone(recorded), func(e string) bool { return slices.Contains(s.Endpoints, e) })
	if len(recorded) > 0 && len(unlisted) == len(recorded) || s.answersAt(ctx, meta, unlisted, t.CoordinatorID) {
		return false, fmt.Errorf("the members record a coordinator at %s: fix the configuration file, "+
			"or run `metaetcd coordinator replace %s`",
			strings.Join(recorded, ","), s.list())
	}
	// An attempt would freeze the other members, and then fail.
	if full, ok := errors.AsType[*space.FullError](checkAdoption(ctx, meta, t)); ok {
		return false, fmt.Errorf("the members cannot adopt this coordinator: %w; %s", full, space.Remedy)
	}
	cfg, _, err := meta.Config(ctx)
	if err != nil {
		return false, err
	}
	change, err := metaetcd.ReplaceCoordinator(ctx, cfg, cfg.Coordinator)
	if _, refused := errors.AsType[*metaetcd.TopologyError](err); refused {
		return false, fmt.Errorf("the members refuse this coordinator: %w; if it is an earlier one, stop all nodes, "+
			"and run `metaetcd node set-aside coordinator` on each host", err)
	}
	if space.IsRefusal(err) {
		return false, fmt.Errorf("the members cannot adopt this coordinator: %w; %s", err, space.Remedy)
	}
	if err != nil {
		return false, fmt.Errorf("cannot replace the coordinator: %w; to replace a member too, give `--new-coordinator %s`", err, s.list())
	}
	s.metrics.actions.WithLabelValues(s.name, "replace_coordinator").Inc()
	s.lg.Warn("the coordinator had lost its data, and is replaced", zap.Bool("move_aborted", change.MoveAborted),
		runbook.CoordinatorLost.Field())
	return true, nil
}

// answersAt reports whether an etcd cluster answers at one of the endpoints.
func (s *server) answersAt(ctx context.Context, meta *connect.Clusters, endpoints []string, clusterID uint64) bool {
	if len(endpoints) == 0 {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	client, err := meta.DialCoordinator(ctx, endpoints)
	if err != nil {
		return false
	}
	id, err := meta.ClusterID(ctx, client)
	return err == nil && id == clusterID
}
