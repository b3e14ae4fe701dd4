package crosstxn

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Drain finishes the transactions of all processes while every member is in the
// epoch of a freeze, in which none can lock or decide. It applies those that are
// decided, and removes the locks and lease holds of the others. It takes no
// stamp: an unlocked slot gets the result of start, the highest stamp on any
// member. Without such transactions, it takes one round trip.
//
// After Drain, no user key changes in this epoch. It returns false if a member
// has left the epoch.
func (r *Runner) Drain(ctx context.Context, epoch int64, start func() (int64, error)) (bool, error) {
	// No lock is taken any more, so these include all that outlast the decisions.
	records := make([]member.Records, len(r.cfg.Members))
	g, gctx := errgroup.WithContext(ctx)
	for _, m := range r.cfg.Members {
		g.Go(func() (err error) {
			records[m.Index], err = m.ReadRecordsAndLocks(gctx)
			return wire.WithMember(m.Name, err)
		})
		g.Go(func() error {
			decided, err := m.ReadDecided(gctx)
			for id, d := range decided {
				if !d.Aborted {
					g.Go(func() error { return r.rollForward(gctx, m.Index, id, d) })
				}
			}
			return wire.WithMember(m.Name, err)
		})
	}
	if err := g.Wait(); err != nil {
		return false, err
	}
	unlocked := make([]bool, len(r.cfg.Members))
	err := r.eachMember(ctx, func(ctx context.Context, m *member.Member) (err error) {
		unlocked[m.Index], err = r.unlockAll(ctx, m, records[m.Index], epoch, start)
		return err
	})
	return !slices.Contains(unlocked, false), err
}

// unlockAll removes the locks and lease holds on a member in the given epoch.
func (r *Runner) unlockAll(
	ctx context.Context, m *member.Member, records member.Records, epoch int64, start func() (int64, error),
) (bool, error) {
	if len(records.Held) == 0 { // holds exist only together with locks
		return records.Epoch == epoch, nil
	}
	base, err := start()
	if err != nil {
		return false, err
	}
	holds, holdsEnd := format.AllHeldRange()
	for locks := range slices.Chunk(records.Held, r.cfg.MaxTxnOps-2) {
		ops := []*pb.RequestOp{
			translate.PutManifest(), request.Delete(&pb.DeleteRangeRequest{Key: holds, RangeEnd: holdsEnd}),
		}
		for _, l := range locks {
			free := &pb.PutRequest{Key: []byte(format.KeyLock)}
			if l.Slot != mergedlog.WholeMember {
				free = &pb.PutRequest{Key: format.SlotKey(l.Slot), Value: format.Number(base)}
			}
			ops = append(ops, request.Put(free))
		}
		if resp, err := m.Txn(ctx, &pb.TxnRequest{Compare: request.InEpoch(epoch), Success: ops}); err != nil || !resp.Succeeded {
			return false, err
		}
	}
	return true, nil
}
