package freeze

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Install is topology.Install for the members of a Change.
func Install(ctx context.Context, members []clock.Member, t format.TopologyRecord) error {
	all := make([]topology.Member, len(members))
	for i, m := range members {
		all[i] = topology.Member{Name: m.Name, KV: m.KV}
	}
	return topology.Install(ctx, all, t)
}

// Resume completes a version that has committed on the members of c, and creates its clock
// unless another process has. It does not wait for a thaw. timers is the Lease service of
// c.Coordinator.
func Resume(ctx context.Context, c Change, t format.TopologyRecord, timers pb.LeaseClient) error {
	stopper := syncutil.NewStopper(ctx)
	defer stopper.Stop(nil)
	t.Member = ""
	leases := lease.New(lease.Config{ //nolint:contextcheck // it is closed below
		KV:        c.Coordinator,
		Lease:     timers,
		Members:   handles(stopper, c.Members, c.Logger),
		MaxTxnOps: topology.MinTxnOps,
		Logger:    c.Logger,
	})
	defer leases.Close()
	next := clock.New(clock.Config{ //nolint:contextcheck // it is closed below
		Coordinator:   c.Coordinator,
		Members:       c.Members,
		Restore:       leases.Restore,
		ClusterID:     t.ClusterID,
		CoordinatorID: t.CoordinatorID,
		Logger:        c.Logger,
		Layout: clock.Layout{
			Version: t.Version(),
			Record:  t.Encode(),
			Prepare: func(ctx context.Context) error { return Install(ctx, c.Members, t) },
		},
	})
	defer next.Close()
	err := next.Resume(ctx)
	if err != nil { // Another process may have been first.
		if now, _ := clock.ReadCoordinatorState(ctx, c.Coordinator); now.Version >= t.Version() {
			return nil
		}
	}
	return err
}

// handles returns members as the packages of a process take them.
func handles(stopper *syncutil.Stopper, members []clock.Member, logger *zap.Logger) []*member.Member {
	all := make([]*member.Member, len(members))
	for i, m := range members {
		all[i] = member.New(member.Config{
			Index:      i,
			Name:       m.Name,
			KV:         m.KV,
			Stopper:    stopper,
			Timeout:    requestTimeout,
			MaxTxnOps:  topology.MinTxnOps,
			Logger:     logger,
			Stopped:    func() error { return nil },
			OnRevision: func(int, int64) {},
			OnRequest:  func(int, string, error) {},
		})
	}
	return all
}
