package lease

import (
	"context"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A sweep deletes the receipts of leases that are marked dead or gone. A reap does not delete its
// own receipt: that would cost a commit, and a delayed request may still put a record.
//
// No sweep can end a lease. If a receipt goes too early, its record looks like that of a
// forgotten grant, which causes a needless rebuild of the clock.

const (
	// keySwept holds the time of the last sweep, so that processes take turns.
	keySwept = clock.Prefix + "swept"
	// sweepInterval is the least time between two sweeps, and the least age of a receipt
	// that is deleted. It is far longer than a process waits for the put of a record.
	sweepInterval = time.Minute
	// minSwept is the number of spare receipts that justifies a sweep.
	minSwept = 1024
)

// runSweeper sweeps the receipts now and then.
func (l *Lessor) runSweeper() {
	ctx := l.stopper.Context()
	for outage := new(syncutil.Outage); syncutil.Pause(ctx, sweepInterval) == nil && !l.retired(); {
		if err := l.sweep(ctx); err == nil {
			outage.End()
		} else if !l.retired() && outage.Begin() {
			l.cfg.Logger.Warn("failed to delete the receipts of ended leases; retrying", zap.Error(err))
		}
	}
}

// sweep deletes the spare receipts if a sweep is due.
func (l *Lessor) sweep(ctx context.Context) error {
	previous, err := l.takeTurn(ctx)
	if err != nil || previous == 0 {
		return err
	}
	return l.inEpoch(ctx, func(_ int64, guard []*pb.Compare) error { return l.sweepBelow(ctx, guard, previous) })
}

// takeTurn records a sweep if one is due, and returns the coordinator's revision at the
// previous sweep. It returns 0 if there is nothing for this process to delete.
func (l *Lessor) takeTurn(ctx context.Context) (previous int64, err error) {
	resp, err := l.coordinator(ctx, &pb.TxnRequest{
		Success: []*pb.RequestOp{countReceipts(), countSentinels(), request.Get(keySwept)},
	})
	if err != nil {
		return 0, err
	}
	spare := resp.Responses[0].GetResponseRange().GetCount() - resp.Responses[1].GetResponseRange().GetCount()
	last := request.Found(resp.Responses[2])
	at, _ := time.Parse(time.RFC3339Nano, string(last.GetValue())) // A missing time is long ago.
	if spare < minSwept || time.Since(at).Abs() < sweepInterval {
		return 0, nil
	}
	resp, err = l.coordinator(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs([]byte(keySwept), last.GetModRevision())},
		Success: []*pb.RequestOp{request.Set(keySwept, []byte(time.Now().UTC().Format(time.RFC3339Nano)))},
	})
	if err != nil || !resp.Succeeded {
		return 0, err
	}
	return last.GetModRevision(), nil
}

// sweepBelow deletes the receipts from before a revision of the coordinator whose grants
// have no sentinel and, after that, a dead record or none at all.
func (l *Lessor) sweepBelow(ctx context.Context, guard []*pb.Compare, rev int64) error {
	live, spare, err := l.readAllGrants(ctx, guard)
	if err != nil {
		return err
	}
	maps.DeleteFunc(spare, func(_, created int64) bool { return created >= rev })
	for _, s := range live {
		delete(spare, s.Grant)
	}
	var records map[int64][]format.LeaseRecord
	err = l.whileAvailable(ctx, l.allMembers, func(ctx context.Context) (err error) {
		records, err = l.allRecords(ctx)
		return err
	})
	if failed(err) {
		return err
	}
	if err != nil { // The receipts must not pile up in the coordinator's memory during an outage.
		dead := l.cache.deadGrants()
		maps.DeleteFunc(spare, func(g, _ int64) bool { return !dead[g] })
	}
	for _, recs := range records {
		for _, rec := range recs {
			if !rec.Dead {
				delete(spare, rec.Grant)
			}
		}
	}
	var deletes []*pb.RequestOp
	for _, g := range slices.Sorted(maps.Keys(spare)) {
		deletes = append(deletes, deleteOp(receiptKey(g)))
	}
	return l.writeAll(ctx, guard, deletes)
}

// readAllGrants reads all sentinels by lease id, and the create revisions of all receipts
// by grant. It returns errEpoch if the guard fails.
func (l *Lessor) readAllGrants(
	ctx context.Context, guard []*pb.Compare,
) (sentinels map[int64]sentinel, receipts map[int64]int64, err error) {
	resp, err := l.coordinator(ctx, &pb.TxnRequest{Compare: guard, Success: []*pb.RequestOp{allSentinels(), allReceipts()}})
	if err != nil {
		return nil, nil, err
	}
	if sentinels, err = parseSentinels(resp); err != nil {
		return nil, nil, err
	}
	receipts = map[int64]int64{}
	for _, kv := range resp.Responses[1].GetResponseRange().GetKvs() {
		receipts[receiptOf(kv.Key)] = kv.CreateRevision
	}
	return sentinels, receipts, nil
}
