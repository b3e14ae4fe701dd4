package importer

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// importLeases starts the source's leases with their remaining TTLs, and writes
// their records to all members.
func (j *job) importLeases(ctx context.Context) (int, error) {
	attached, err := j.target.attached(ctx)
	if err != nil {
		return 0, err
	}
	leases, renumbered, err := j.sources.liveLeases(ctx, attached)
	if err != nil {
		return 0, err
	}
	for _, change := range renumbered {
		j.printf("%s, because another source uses its ID", change)
	}
	todo := make([]lease.Imported, len(leases))
	for i, l := range leases {
		todo[i] = lease.Imported(l)
	}
	cli, id := j.Target.Coordinator, clock.Identity{
		ClusterID:     j.filling.ClusterID,
		CoordinatorID: j.filling.CoordinatorID,
	}
	recs, err := lease.Import(ctx, wire.KVOf(cli, id), wire.LeaseOf(cli, id), j.owns, todo)
	if err != nil {
		return 0, err
	}
	from, end := format.LeaseRange()
	batches := [][]*pb.RequestOp{{request.Delete(&pb.DeleteRangeRequest{Key: from, RangeEnd: end})}} // left by an earlier run
	for some := range slices.Chunk(leases, batchOps) {
		var puts []*pb.RequestOp
		for _, l := range some {
			puts = append(puts, request.Put(&pb.PutRequest{Key: format.LeaseKey(l.ID), Value: recs[l.ID].Encode()}))
		}
		batches = append(batches, puts)
	}
	for i := range j.target.members {
		for _, ops := range batches {
			if err := j.target.repeat(ctx, i, ops); err != nil {
				return 0, err
			}
		}
	}
	return len(leases), nil
}

// owns fails if another run has taken over. Checking one member is enough,
// because a run claims all of them.
func (j *job) owns(ctx context.Context) error {
	return j.target.repeat(ctx, 0, []*pb.RequestOp{
		// without a read, etcd could compare against stale state
		request.Range(&pb.RangeRequest{Key: []byte(format.KeyImport)}),
	})
}

// repeat retries idempotent operations until the member responds. It splits
// them if they exceed the member's limits.
func (t *target) repeat(ctx context.Context, member int, ops []*pb.RequestOp) error {
	for retry := (syncutil.Backoff{}); ; {
		err := t.send(ctx, member, ops)
		switch {
		case err == nil, errors.Is(err, topology.ErrTakenOver):
			return err
		case len(ops) > 1 && exceedsLimits(err):
			if err := t.repeat(ctx, member, ops[:len(ops)/2]); err != nil {
				return err
			}
			return t.repeat(ctx, member, ops[len(ops)/2:])
		case !errors.Is(err, errRejected) && !wire.IsTransient(err), !retry.Wait(ctx):
			return fmt.Errorf("member %s: %w", t.names[member], errors.Join(err, ctx.Err()))
		}
	}
}
