package observe

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/admin/reshard"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Description is the state of a meta cluster's topology.
type Description struct {
	format.TopologyRecord
	Retired   []string            // members that still serve the past
	Endpoints map[string][]string // by member
	Processes []registry.Process
	Move      format.MoveRecord // the latest of this version, if any
}

// Describe returns the subject's version of the topology, and fails unless that is in
// force during the call. It needs the coordinator.
func (s *Subject) Describe(ctx context.Context) (d Description, err error) {
	ctx, cancel := s.Stopper.WithContext(ctx)
	defer cancel()
	if _, _, err := s.Clock.Read(ctx); err != nil {
		return d, err
	}
	d = s.describe()
	if d.State().Stage != "" {
		d.Move = s.latestMove(ctx)
	}
	d.Processes, err = wire.RetryTransient(ctx, func(ctx context.Context) ([]registry.Process, error) {
		return registry.List(ctx, s.coordinator().PlainKV())
	})
	return d, err
}

func (s *Subject) describe() Description {
	state := s.Record.State()
	d := Description{TopologyRecord: s.Record, Endpoints: map[string][]string{}}
	members := slices.Clone(s.Record.Members)
	if state.Other != nil {
		members = append(members, state.Other.Members...)
	}
	for _, period := range state.Past {
		for _, m := range period.Layout.Members {
			if period.Last >= s.Feeds.Compacted.Load() && s.Record.Layout().Number(m.Name) == 0 && !slices.Contains(d.Retired, m.Name) {
				d.Retired, members = append(d.Retired, m.Name), append(members, m)
			}
		}
	}
	for _, m := range members {
		d.Endpoints[m.Name] = slices.Clone(state.Endpoints[m.Name])
		if conn := s.Directory.Known(s.Record, m.Name); conn != nil {
			d.Endpoints[m.Name] = conn.Endpoints()
		}
	}
	return d
}

// moveTimeout limits how long Describe waits for a member's move record.
const moveTimeout = time.Second

// latestMove reads the move record of each member that responds, and returns the
// record that shows the most progress.
func (s *Subject) latestMove(ctx context.Context) (latest format.MoveRecord) {
	ctx, cancel := context.WithTimeout(ctx, moveTimeout)
	defer cancel()
	var mu sync.Mutex
	phase := func(r format.MoveRecord) int { return slices.Index(reshard.Phases, reshard.Phase(r.Phase)) }
	names := append(s.Record.Layout().Names(), s.Record.Joining()...)
	_ = syncutil.FanOutAll(len(names), func(i int) error {
		conn, err := s.Directory.Assume(ctx, s.Record, names[i])
		if err != nil {
			return err
		}
		resp, err := conn.PlainKV().Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyMove)})
		mu.Lock()
		defer mu.Unlock()
		for _, kv := range resp.GetKvs() {
			r, err := format.ParseMove(kv.Value)
			further := cmp.Or(r.Compare(latest), cmp.Compare(phase(r), phase(latest)), cmp.Compare(r.Keys, latest.Keys)) > 0
			if err == nil && r.Version == s.Record.Version() && further {
				latest = r
			}
		}
		return err
	})
	return latest
}
