package importer

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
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
			if err := j.target.writers[i].Apply(ctx, ops); err != nil {
				return 0, err
			}
		}
	}
	return len(leases), nil
}

// owns fails if another run has taken over. Checking one member is enough,
// because a run claims all of them.
func (j *job) owns(ctx context.Context) error {
	return j.target.writers[0].Apply(ctx, []*pb.RequestOp{
		// without a read, etcd could compare against stale state
		request.Range(&pb.RangeRequest{Key: []byte(format.KeyImport)}),
	})
}
