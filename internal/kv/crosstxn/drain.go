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
	return r.unlockMembers(ctx, records, epoch, start)
}

// Loss is what DrainSurvivors has given up.
type Loss struct {
	Parts int // of decided transactions, for members whose data is lost
	Locks int // transactions that held locks, and whose decision may be lost
}

// DrainSurvivors is Drain for a freeze that replaces members. Their new etcds
// take their places in cfg.Members. kept reports whether the member of a number
// still has its data, and replaced whether it may have lost some. Parts for all
// others are dropped. Only the Stopper, Members, Ring, MaxTxnOps, Timeout and
// Logger of cfg are used.
func DrainSurvivors(
	ctx context.Context, cfg Config, epoch, start int64, kept, replaced func(number int) bool,
) (loss Loss, drained bool, err error) {
	r := New(cfg)
	records := make([]member.Records, len(cfg.Members))
	decided := make([]map[format.TxnID]format.Decision, len(cfg.Members))
	err = r.eachMember(ctx, func(ctx context.Context, m *member.Member) (err error) {
		// The epoch is read last. The parts of a later decision must not be dropped.
		if decided[m.Index], err = m.ReadDecided(ctx); err == nil {
			records[m.Index], err = m.ReadRecordsAndLocks(ctx)
		}
		return wire.WithMember(m.Name, err)
	})
	if err != nil || slices.ContainsFunc(records, func(r member.Records) bool { return r.Epoch != epoch }) {
		return loss, false, err
	}
	orphans := map[format.TxnID]bool{}
	for _, r := range records {
		for _, l := range r.Held {
			if replaced(l.Primary) {
				orphans[l.ID] = true
			}
		}
	}
	keep := func(id format.TxnID, parts []format.DecidedPart) []format.DecidedPart {
		delete(orphans, id)
		all := len(parts)
		parts = slices.DeleteFunc(parts, func(p format.DecidedPart) bool { return !kept(p.Member) })
		loss.Parts += all - len(parts)
		return parts
	}
	g, gctx := errgroup.WithContext(ctx)
	for primary, decisions := range decided {
		for id, d := range decisions {
			if d.Aborted {
				continue
			}
			d.Parts = keep(id, d.Parts)
			for i, t := range d.With {
				d.With[i].Parts = keep(t.ID, t.Parts)
			}
			g.Go(func() error { return r.rollForward(gctx, primary, id, d) })
		}
	}
	if err := g.Wait(); err != nil {
		return Loss{}, false, err
	}
	loss.Locks = len(orphans)
	drained, err = r.unlockMembers(ctx, records, epoch, func() (int64, error) { return start, nil })
	return loss, drained, err
}

// unlockMembers calls unlockAll for all members.
func (r *Runner) unlockMembers(
	ctx context.Context, records []member.Records, epoch int64, start func() (int64, error),
) (bool, error) {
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
