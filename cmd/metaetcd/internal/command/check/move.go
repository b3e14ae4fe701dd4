package check

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	wrongCluster = "check that the endpoints point to the right cluster; otherwise restore the member"
	abortMove    = "run `metaetcd reshard abort`, and add the member again as an empty etcd"
)

// checkJoining checks a member that the move under way adds. It owns no key yet,
// and the mover completes its slots and leases only by the switch, so only what
// the mover cannot have written is a problem.
func (c *checker) checkJoining(ctx context.Context, m *member) (p keyScan, found []Finding, err error) {
	// A member gets its records at once, so if it is in use, readRecords below finds
	// them.
	err = topology.CheckJoining(ctx, topology.Member{Name: m.name, KV: m.kv}, c.Topology)
	if !errors.Is(err, topology.ErrNotEmpty) {
		return p, nil, err // the mover has not reached it yet
	}
	r, err := m.readRecords(ctx, c.Timeout)
	if err != nil {
		return p, nil, err
	}
	if r.topology == nil || !c.isCurrent(*r.topology, m.name) {
		return p, []Finding{
			{
				m.name,
				"is joining, but holds other data than this move's",
				"check that the endpoints point to the right cluster; otherwise " + abortMove,
			},
		}, nil
	}
	p, err = c.readKeys(ctx, m)
	return p, r.damage(m.name, abortMove), err
}

// isCurrent reports whether t is the record that the named member should have.
func (c *checker) isCurrent(t format.TopologyRecord, name string) bool {
	return isCopy(t, c.Topology, name)
}

// isCopy reports whether t is the named member's copy of want.
func isCopy(t, want format.TopologyRecord, name string) bool {
	want.Member = name
	return bytes.Equal(t.Encode(), want.Encode())
}

// isPrevious reports whether t is the named member's record of the version before
// the current one. A change commits on one member, and the others keep that
// record until a process rebuilds the clock.
func (c *checker) isPrevious(t format.TopologyRecord, name string) bool {
	return t.Version() == c.Topology.Version()-1 && t.ClusterID == c.Topology.ClusterID && t.Member == name &&
		t.NumberOf(name) == c.Topology.NumberOf(name)
}

// superseded returns a *topology.LaterVersionError if the home member, on which
// changes commit, has a later version than the version that is being checked.
func (c *checker) superseded(s *view) error {
	home := c.Topology.Home()
	for i, r := range s.members {
		if t := r.topology; t != nil && c.members[i].name == home && t.ClusterID == c.Topology.ClusterID && t.Version() > c.Topology.Version() {
			return &topology.LaterVersionError{Record: *t}
		}
	}
	return nil
}

// committed returns the home member's record of the version that is being checked, or
// else c.Topology, which came from whichever member responded first.
func (c *checker) committed(s *view) format.TopologyRecord {
	home := c.Topology.Home()
	for _, r := range s.members {
		if t := r.topology; t != nil && t.Member == home && t.ClusterID == c.Topology.ClusterID && t.Version() == c.Topology.Version() {
			return *t
		}
	}
	return c.Topology
}

// topologyConflicts reports the topology records that no commit in progress can
// explain.
func (c *checker) topologyConflicts(s *view) (found []Finding) {
	want := c.committed(s)
	for i, r := range s.members {
		name := c.members[i].name
		if t := r.topology; t != nil && !isCopy(*t, want, name) && !c.isPrevious(*t, name) {
			what := "its `topology` record differs from that of member " + cmp.Or(want.Member, want.Home())
			if t.Version() != c.Topology.Version() {
				what = fmt.Sprintf("its `topology` record has version %d, and the meta cluster has version %d",
					t.Version(), c.Topology.Version())
			}
			found = append(found, Finding{name, what, wrongCluster})
		}
	}
	return found
}

// topologyBehind returns the members that still have the previous version.
func (c *checker) topologyBehind(s *view) (found []transient) {
	// All members get a version before its first clock is created. If a member
	// lacks it after a clock was seen, the member has gone back.
	todo := anyProcess
	if s.clock.Epoch > 0 {
		todo = restore
	}
	for i, r := range s.members {
		if name := c.members[i].name; r.topology != nil && c.isPrevious(*r.topology, name) {
			found = append(found, transient{
				cluster: name,
				what:    "lacks the last change of the topology, and still has",
				all:     []string{fmt.Sprint("version ", r.topology.Version())},
				todo:    todo,
			})
		}
	}
	return found
}

// readStart returns an upper bound for the start of every freeze before the call, or
// 0 if the view shows that there was none. A freeze gives its start to the slots
// that it unlocks, even if it then fails, and their member may never see a stamp
// that high.
func (c *checker) readStart(ctx context.Context, s *view) (int64, error) {
	if s.epoch() < format.ReshardedEpochs {
		return 0, nil
	}
	highest := make([]int64, len(c.members))
	err := syncutil.FanOut(ctx, len(c.members), func(ctx context.Context, i int) error {
		resp, err := c.members[i].kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
			request.Range(&pb.RangeRequest{Key: []byte(format.KeyClock)}), request.Range(&pb.RangeRequest{Key: []byte(format.KeyFence)}),
		}})
		var now records
		for _, r := range resp.GetResponses() {
			for _, kv := range r.GetResponseRange().Kvs {
				_ = now.add(format.KindOf(kv.Key), kv) // readRecords reports a malformed record
			}
		}
		highest[i] = max(now.clock.Highest, now.fence, s.members[i].highest)
		return wire.WithMember(c.members[i].name, err)
	})
	start := c.Topology.State().First
	for _, h := range highest {
		start = max(start, h)
	}
	return start, err
}
