package replace

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file has the checks with which Prepare rejects bad input.

// checkDistinct rejects a target whose etcd is given twice.
func (r *Replacement) checkDistinct(v *view) error {
	for i, m := range v.members {
		id, other := v.States[i].EtcdID, ""
		if id == v.Clock.EtcdID {
			other = "the coordinator"
		}
		for j, s := range v.States {
			if j != i && s.EtcdID == id {
				other = "member " + v.members[j].Name
			}
		}
		if other != "" && r.targets[m.Name] != nil {
			return &topology.Error{Kind: topology.ErrSameCluster, Member: m.Name, Got: hex(id) + ", as " + other}
		}
	}
	return nil
}

// checkWitnesses rejects a survivor that has lost data, because the cut would hide
// that. Its foreign writes can be repaired afterwards. It returns the witnesses.
func (r *Replacement) checkWitnesses(ctx context.Context) (damage.Witnesses, error) {
	survivors := map[string]pb.KVClient{}
	for _, m := range r.members {
		if r.targets[m.Name] == nil {
			survivors[m.Name] = m.KV
		}
	}
	seen, err := wire.RetryTransient(ctx, func(ctx context.Context) (damage.Witnesses, error) {
		return damage.Check(ctx, r.newest, r.coordinator, survivors)
	})
	if d, ok := errors.AsType[*damage.Error](err); ok {
		return nil, &topology.Error{Kind: topology.ErrLostMember, Member: d.Member, Got: d.Cause() + nameItToo}
	}
	return seen, err
}

// checkRepairable rejects a target that is taken as it is although another client has
// deleted keys there, unless Config.Force is set. No repair looks behind a cut.
func (r *Replacement) checkRepairable(ctx context.Context, target *etcd, s holding, seen damage.Witnesses) error {
	if !r.cfg.asIs(target.Name) || r.cfg.Force || s.Topology == nil || r.newest.Layout().Number(target.Name) == 0 {
		return nil
	}
	d, err := seen.Judge(ctx, target.client, r.newest, target.Name)
	switch {
	case wire.IsRefused(err): // It is a predecessor of the member.
		return nil
	case d.Lasting() && d.Deletes:
		return invalid(target.Name, "%s; taking it as it is loses the deleted keys for good: "+
			"run `metaetcd repair`, or accept that with --force", d.Cause())
	case d != nil && d.Kind == damage.GoneBack:
		if d, err = damage.SinceLastWrite(ctx, target.KV, target.watches, target.Name); d != nil && d.Deletes {
			return invalid(target.Name, "it has gone back, and %s; taking it as it is loses the deleted keys for good: "+
				"restore its snapshot again, use --from BACKUP, or accept that with --force", d.Cause())
		}
	}
	return err
}

// checkLost returns ErrIntact if a member would lose data that it still serves. A target
// that is taken as it is must not be a copy or a predecessor of an etcd that still runs.
func (r *Replacement) checkLost(ctx context.Context, target *etcd, seen damage.Witnesses) error {
	conns := r.cfg.Directory.Addresses(ctx, r.newest, target.Name)
	targeted := r.cfg.Directory.Of(target.Name, target.client).Only(topology.IdentityByName(r.newest, target.Name))
	asIs := r.cfg.asIs(target.Name)
	if !asIs {
		conns = append(conns, targeted)
	}
	return syncutil.FanOut(ctx, len(conns), func(ctx context.Context, n int) error {
		cli := conns[n].Client
		running, err := probe(ctx, conns[n])
		if running == nil {
			return err
		}
		if asIs {
			own, err := probe(ctx, targeted)
			if err != nil || own.GetClusterId() == running.ClusterId && own.GetRevision() >= running.Revision {
				return err
			}
			return fmt.Errorf("metaetcd: member %s: %w at %q, and %q is a copy or a predecessor: "+
				"name the former, or switch it off",
				target.Name, ErrIntact, wire.Endpoints(cli), wire.Endpoints(target.client))
		}
		d, err := seen.Judge(ctx, cli, r.newest, target.Name)
		if d == nil && err == nil {
			return fmt.Errorf("metaetcd: member %s: %w, at %q", target.Name, ErrIntact, wire.Endpoints(cli))
		}
		return err
	})
}

// probe returns the header of a response, if that comes soon and from the etcd that is
// the member. It fails if an etcd rejects the request, since it may be.
func probe(ctx context.Context, conn *directory.Conn) (*pb.ResponseHeader, error) {
	soon, cancel := context.WithTimeout(ctx, silenceTimeout)
	defer cancel()
	header, err := conn.Probe(soon)
	if wire.IsTransient(err) {
		err = ctx.Err()
	}
	return header, wire.WithMember(conn.Name, err)
}

// checkTarget rejects an etcd that holds anything but what the member is to keep, or
// what an unfinished run has loaded for it.
func (r *Replacement) checkTarget(name string, s holding) error {
	t, own := r.newest, s.Known()
	holds := ""
	switch {
	case own != nil && s.Topology != nil:
		holds = s.Topology.Member
	case own != nil:
		holds = s.Claim.Replaces.Member
	}
	// What a run has loaded is the member's data only if a cut names the run.
	isData := s.Topology != nil || s.Claim != nil && (s.Claim.Replaces.AsIs || s.Run() == t.State().Cuts[name].Run)
	kind, got := topology.ErrNotEmpty, ""
	switch asIs := r.cfg.asIs(name); {
	case s.Unreadable != nil:
		got = "a topology record that cannot be read: " + s.Unreadable.Error()
	case s.first == nil && asIs:
		kind, got = topology.ErrLostMember, "an empty etcd, so there is nothing to take as it is"
	case s.first == nil:
		return nil
	case own == nil:
		got = fmt.Sprintf("the key %q, and no topology record", s.first)
	case own.ClusterID != t.ClusterID:
		kind, got = topology.ErrForeignMember, fmt.Sprintf("the member %q of the meta cluster %x", holds, own.ClusterID)
	case holds != name:
		kind, got = topology.ErrSwappedMember, fmt.Sprintf("the data of the member %q", holds)
	case isData && !asIs:
		got = "data of this member: wipe the etcd first, or take it as it is"
	case !isData && asIs:
		got = "the keys of a load that has not finished: load them again"
	default:
		return nil
	}
	return &topology.Error{Kind: kind, Member: name, Got: got}
}
