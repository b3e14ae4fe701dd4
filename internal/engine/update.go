package engine

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// UpdateMembers stores the endpoints of the given members' clients in the topology, so that all
// processes can find the members there. It first checks that each endpoint leads to its member.
func (p *Process) UpdateMembers(ctx context.Context, members []Member) error {
	ctx, done := syncutil.Until(ctx, p.stopper.Context())
	return done(p.updateMembers(ctx, members))
}

func (p *Process) updateMembers(ctx context.Context, members []Member) error {
	e := p.Now()
	if err := p.Err(); err != nil {
		return err
	}
	// Committing the new endpoints needs every member, but this process may be unable to
	// reach a member at its old address. So open a temporary Process with the new clients,
	// and let it commit. This process then follows the change like any other process.
	cfg := p.cfg
	cfg.Coordinator = e.CoordinatorClient()
	cfg.Members = e.MemberClients()
	cfg.Register = false
	cfg.Placement = topology.Spec{}
	cfg.Metrics = nil
	endpoints := map[string][]string{}
	for _, m := range members {
		if err := p.dir.CheckAddress(ctx, e.record, m); err != nil {
			return err
		}
		endpoints[m.Name] = wire.Endpoints(m.Client)
		if i := slices.Index(e.id.Names, m.Name); i >= 0 {
			cfg.Members[i] = m
		}
	}
	committer, err := Open(ctx, cfg)
	if err != nil {
		return err
	}
	defer committer.Close()
	if err := committer.Now().Damage(); err != nil {
		return err
	}
	return committer.NewMover().UpdateEndpoints(ctx, endpoints)
}
