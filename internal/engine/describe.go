package engine

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/reshard"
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

// Describe returns the topology that is in force during the call. It needs the
// coordinator.
func (p *Process) Describe(ctx context.Context) (d Description, err error) {
	err = p.Route(ctx, func(ctx context.Context, e *Engine) (err error) {
		ctx, cancel := e.Stopper.WithContext(ctx)
		defer cancel()
		if err := e.confirm(ctx); err != nil {
			return err
		}
		d = e.describe()
		if d.State().Stage != "" {
			d.Move = e.latestMove(ctx)
		}
		d.Processes, err = member.RetryTransient(ctx, func(ctx context.Context) ([]registry.Process, error) {
			return registry.List(ctx, e.coordinator().PlainKV())
		})
		return err
	})
	return d, err
}

func (e *Engine) describe() Description {
	state := e.record.State()
	d := Description{TopologyRecord: e.record, Endpoints: map[string][]string{}}
	members := slices.Clone(e.record.Members)
	if state.Other != nil {
		members = append(members, state.Other.Members...)
	}
	for _, period := range state.Past {
		for _, m := range period.Layout.Members {
			if period.Last >= e.Feeds.Compacted.Load() && e.record.Layout().Number(m.Name) == 0 && !slices.Contains(d.Retired, m.Name) {
				d.Retired, members = append(d.Retired, m.Name), append(members, m)
			}
		}
	}
	for _, m := range members {
		d.Endpoints[m.Name] = slices.Clone(state.Endpoints[m.Name])
		if conn := e.Process.dir.Known(e.record, m.Name); conn != nil {
			d.Endpoints[m.Name] = conn.Endpoints()
		}
	}
	return d
}

// moveTimeout limits how long Describe waits for a member's move record.
const moveTimeout = time.Second

// latestMove returns the move record that shows the most progress, among those of
// the members that respond.
func (e *Engine) latestMove(ctx context.Context) (latest format.MoveRecord) {
	ctx, cancel := context.WithTimeout(ctx, moveTimeout)
	defer cancel()
	var mu sync.Mutex
	phase := func(r format.MoveRecord) int { return slices.Index(reshard.Phases, reshard.Phase(r.Phase)) }
	names := append(e.record.Layout().Names(), e.record.Joining()...)
	_ = syncutil.FanOutAll(len(names), func(i int) error {
		conn, err := e.Process.member(ctx, e.record, names[i])
		if err != nil {
			return err
		}
		resp, err := conn.PlainKV().Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyMove)})
		mu.Lock()
		defer mu.Unlock()
		for _, kv := range resp.GetKvs() {
			r, err := format.ParseMove(kv.Value)
			if err == nil && r.Version == e.record.Version() && cmp.Or(r.Compare(latest), cmp.Compare(phase(r), phase(latest)), cmp.Compare(r.Keys, latest.Keys)) > 0 {
				latest = r
			}
		}
		return err
	})
	return latest
}

// Record returns the engine's version of the topology.
func (e *Engine) Record() format.TopologyRecord { return e.record }
