package freeze

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Survey is the state of all clusters. The members were read last.
type Survey struct {
	Clock     clock.CoordinatorState
	Witnesses damage.Witnesses
	States    []State // of the members, sorted by name
}

// memberProgress returns what the members show, or have shown to their witnesses.
func (s Survey) memberProgress() (all clock.MemberProgress) {
	for _, state := range s.States {
		all.Epoch, all.Stamp = max(all.Epoch, state.Epoch), max(all.Stamp, state.Highest)
	}
	for _, w := range s.Witnesses {
		all.Epoch, all.Stamp = max(all.Epoch, w.Epoch), max(all.Stamp, w.Highest)
	}
	return all
}

// Highest returns the highest revision that any cluster knows of, or with which t begins.
func (s Survey) Highest(t format.TopologyRecord) int64 {
	return max(s.Clock.Now, t.State().First, s.memberProgress().Stamp)
}

// Copy returns the coordinator's copy of the topology, or nil.
func Copy(standing clock.CoordinatorState) *format.TopologyRecord {
	if t, err := format.ParseTopology(standing.Layout); err == nil {
		return &t
	}
	return nil
}

// survey reads the clusters once no other freezer is at work, and fails unless
// f.Topology is in force.
func (f *freeze) survey(ctx context.Context) error {
	for {
		if err := f.readCoordinator(ctx); err != nil {
			return err
		}
		if !f.Clock.Frozen {
			break
		}
		if err := clock.AwaitThaw(ctx, f.Coordinator, f.Logger); err != nil {
			return err
		}
	}
	f.States = make([]State, len(f.Members))
	err := f.eachMember(ctx, func(ctx context.Context, i int, m clock.Member) (err error) {
		f.States[i], err = ReadState(ctx, m.Name, m.KV)
		return err
	})
	if err != nil {
		return err
	}
	t, copied := f.Topology, Copy(f.Clock)
	for _, s := range append(slices.Clip(f.States), State{Topology: copied}) {
		if has := s.Known(); has != nil && has.ClusterID == t.ClusterID && has.Version() > t.Version() {
			return &topology.LaterVersionError{Record: *has}
		}
	}
	incomplete := func(s State) bool { return s.Topology == nil || len(s.Topology.Replacing) > 0 }
	switch {
	case !f.cuts() && slices.ContainsFunc(f.States, incomplete): // A replacement has begun since the Install.
		return clock.ErrOvertaken
	case f.InUse != 0 && (f.Clock.Epoch != f.InUse || f.memberProgress().Epoch != f.InUse):
		return clock.ErrOvertaken
	}
	return nil
}

// readCoordinator reads the coordinator and the witnesses. Unless members are given up,
// it also completes f.Topology on all, which fails if a replacement has frozen one.
func (f *freeze) readCoordinator(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if f.InUse == 0 { // The connections of a process reach no member that has gone back.
		survivors, witnessed := map[string]pb.KVClient{}, f.Coordinator
		for _, m := range f.Members {
			if !slices.Contains(f.Lost, m.Name) {
				survivors[m.Name] = m.KV
			}
		}
		if f.Succession != nil {
			witnessed = f.oldIfItResponds(ctx)
		}
		if f.Witnesses, err = damage.Check(ctx, f.Topology, witnessed, survivors); err != nil {
			return err
		}
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() (err error) {
		f.Clock, err = clock.ReadCoordinatorState(ctx, f.Coordinator)
		return err
	})
	if !f.cuts() {
		g.Go(func() error { return Install(ctx, f.Members, f.Topology) })
	}
	return g.Wait()
}

// oldIfItResponds returns the coordinator that is being replaced, or nil. It may be
// failing, which is why it is replaced.
func (f *freeze) oldIfItResponds(ctx context.Context) pb.KVClient {
	old := f.Succession.Old
	if old == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, clock.FreezeTimeout)
	defer cancel()
	if _, err := damage.ReadWitnesses(ctx, old, f.Topology.ClusterID); err != nil {
		return nil
	}
	return old
}

// intact reports whether the coordinator has lost nothing since the last clock was created.
func (f *freeze) intact(ctx context.Context) (bool, error) {
	if f.InUse != 0 {
		return true, nil
	}
	now, err := clock.ReadCoordinatorState(ctx, f.Coordinator)
	return err == nil && now.KeepsUpWith(f.memberProgress()), err
}

func (f *freeze) eachMember(ctx context.Context, do func(ctx context.Context, i int, m clock.Member) error) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return syncutil.FanOut(ctx, len(f.Members), func(ctx context.Context, i int) error { return do(ctx, i, f.Members[i]) })
}
