package replace

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// clockConfig returns the configuration of a clock that only uses the coordinator.
func (s *surveyor) clockConfig() clock.Config {
	return clock.Config{
		Coordinator:   s.coordinator,
		ClusterID:     s.newest.ClusterID,
		CoordinatorID: s.withOwnCoordinator().CoordinatorID,
		Logger:        s.cfg.Logger,
	}
}

// handles returns the members of a view as other packages take them.
func (s *surveyor) handles(stopper *syncutil.Stopper, v *view) []*member.Member {
	members := make([]*member.Member, len(v.members))
	for i, e := range v.members {
		members[i] = member.New(member.Config{
			Index:      i,
			Name:       e.name,
			KV:         e.kv,
			Stopper:    stopper,
			Timeout:    requestTimeout,
			MaxTxnOps:  topology.MinTxnOps,
			Logger:     s.cfg.Logger,
			Stopped:    func() error { return nil },
			OnRevision: func(int, int64) {},
			OnRequest:  func(int, string, error) {},
		})
	}
	return members
}

// resume completes the newest version on the members, and creates its clock. Any
// process could, but perhaps none of them can reach the targets. They would all
// wait then, instead of serving the survivors' keys.
func (s *surveyor) resume(ctx context.Context, stopper *syncutil.Stopper, v *view) error {
	t := s.newest
	if v.standing.Version >= t.Version() {
		return nil
	}
	t.Member = ""
	leases := lease.New(lease.Config{ //nolint:contextcheck // it is closed below
		KV:        s.coordinator,
		Lease:     wire.LeaseOf(s.cfg.Coordinator, topology.CoordinatorOf(t)),
		Members:   s.handles(stopper, v),
		MaxTxnOps: topology.MinTxnOps,
		Logger:    s.cfg.Logger,
	})
	defer leases.Close()
	cfg := s.clockConfig()
	var members []topology.Member
	for _, e := range v.members {
		members = append(members, topology.Member{Name: e.name, KV: e.kv})
		cfg.Members = append(cfg.Members, clock.Member{Name: e.name, KV: e.kv})
	}
	cfg.Restore = leases.Restore
	cfg.Layout = clock.Layout{
		Version: t.Version(),
		Record:  t.Encode(),
		Prepare: func(ctx context.Context) error { return topology.Install(ctx, members, t) },
	}
	c := clock.New(cfg) //nolint:contextcheck // it is closed below
	defer c.Close()
	err := c.Resume(ctx)
	if err != nil { // Another process may have been first.
		if now, _ := clock.ReadStanding(ctx, s.coordinator); now.Version >= t.Version() {
			return nil
		}
	}
	return err
}
