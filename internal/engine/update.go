package engine

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// UpdateMembers records the endpoints of the members' clients, once each
// endpoint has shown that it leads to its member.
func (p *Process) UpdateMembers(ctx context.Context, members []Member) error {
	ctx, done := syncutil.Until(ctx, p.stopper.Context())
	return done(p.updateMembers(ctx, members))
}

func (p *Process) updateMembers(ctx context.Context, members []Member) error {
	e, err := p.Now(), p.Err()
	if err != nil {
		return err
	}
	// The commit needs every member, and this process may have lost one with its
	// old address. So a process of its own commits, and this one follows it.
	cfg := p.cfg
	cfg.Coordinator, cfg.Members, cfg.Register = e.CoordinatorClient(), e.MemberClients(), false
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
