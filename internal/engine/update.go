package engine

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// newAddressTimeout is how long a member's new endpoints may take to respond.
	// A wrong one should fail quickly.
	newAddressTimeout = 5 * time.Second
	// oldAddressTimeout is how long UpdateMembers waits for the old ones, which
	// are usually dead.
	oldAddressTimeout = time.Second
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
	cfg.Slots, cfg.Policy, cfg.Rules = 0, keyspace.Policy{}, nil
	endpoints := map[string][]string{}
	for _, m := range members {
		if err := e.checkNewAddress(ctx, m); err != nil {
			return err
		}
		endpoints[m.Name] = wire.Endpoints(m.Client)
		if i := slices.Index(e.id.Names, m.Name); i >= 0 {
			cfg.Members[i] = m
		}
	}
	if cfg.Metrics, err = NewMetrics(nil, NewGauges()); err != nil {
		return err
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

// checkNewAddress fails unless most endpoints of m's client lead to the member, and
// none to another etcd.
func (e *Engine) checkNewAddress(ctx context.Context, m Member) error {
	named := format.TopologyMember{Number: e.record.NumberOf(m.Name), Name: m.Name}
	for _, period := range e.record.State().Past {
		named.Number = max(named.Number, period.Layout.Number(m.Name))
	}
	if named.Number == 0 {
		return &topology.Error{
			Kind:   topology.ErrUnknownMember,
			Member: m.Name,
			Want:   fmt.Sprintf("one of %q", e.id.Names),
		}
	}
	id := topology.IdentityOf(e.record, named)
	old := e.atOldAddress(ctx, id)
	ctx, cancel := context.WithTimeout(ctx, newAddressTimeout)
	defer cancel()
	replies, err := wire.Identify(ctx, m.Client, id)
	if err != nil {
		return wire.WithMember(m.Name, err)
	}
	if skipped := wire.Failures(replies); skipped != nil {
		e.Process.logger.Warn("recording endpoints that could not be checked", zap.String("member", m.Name), zap.Error(skipped))
	}
	for _, r := range replies {
		// A restored snapshot has the member's identity too.
		if old != nil && r.Err == nil && (r.Value.GetClusterId() != old.ClusterId || r.Value.GetRevision() < old.Revision) {
			return &topology.Error{
				Kind:   topology.ErrConfig,
				Member: m.Name,
				Got:    "the new endpoints lead to a copy of its data: it still runs at the recorded ones",
			}
		}
	}
	return nil
}

// atOldAddress returns the header of a response from a member's recorded
// endpoints, or nil if the member is not there.
func (e *Engine) atOldAddress(ctx context.Context, id topology.Identity) *pb.ResponseHeader {
	recorded, dial := e.record.State().Endpoints[id.Name], e.Process.cfg.Dial
	if len(recorded) == 0 || dial == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, oldAddressTimeout)
	defer cancel()
	cli, err := dial(ctx, id.Name, recorded)
	if err != nil || cli == nil {
		return nil
	}
	if !e.Process.conns.has(cli) { // Dial may return one client twice
		defer cli.Close()
	}
	resp, _ := wire.KVOf(cli, id).Range(ctx, id.Probe())
	return resp.GetHeader()
}
