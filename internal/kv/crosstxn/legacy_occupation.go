package crosstxn

// A process of release 0.2 may "occupy" the members while it holds the
// clock: it locks each member as a whole, with a holder that names no primary,
// and then decides transactions without locking their slots. Current processes
// never do that. This file lets them coexist with such a process, and finishes
// what it leaves when it dies:
//
//   - the locks on the members;
//   - decision records, each of which may decide several transactions;
//   - parts of those transactions that no slot lock points to;
//   - slot locks of in-doubt transactions, whose stored parts do not expect
//     them.

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// awaitOccupation waits until the member that rejected a lock request is no
// longer occupied. It asks for a stamp first: a living occupier then releases
// the members and the clock, and a dead one loses the clock.
func (x *twoPhaseTxn) awaitOccupation(ctx context.Context, f *feed.Feed, held *lockConflictError) error {
	stamps, err := x.runner.cfg.Commit.Take(ctx, held.member, 1)
	if err != nil {
		return err
	}
	x.runner.cfg.Commit.Abandon(stamps...)
	if err := f.Log.WaitUnoccupied(ctx, held.member, held.rev); err != nil && !f.Ended() {
		return err
	}
	return nil
}

// endOccupation ends the occupation h, unless another process still holds the
// clock. It (1) closes the occupation on every member, so that the occupier can
// decide nothing more, (2) applies what was decided, and (3) unlocks the
// members.
//
// An occupier locks members in ascending order and decides a transaction on its
// first member. Closing in descending order therefore also stops an occupier
// that is still locking: it cannot decide a transaction that has a part on a
// closed member.
func (rs *resolver) endOccupation(ctx context.Context, h format.Holder) error {
	r := rs.runner
	if elsewhere, err := r.cfg.Clock.HeldElsewhere(ctx); err != nil || elsewhere {
		return err
	}
	swapLock := func(ctx context.Context, m *member.Member, from, to []byte) error {
		ctx, cancel := context.WithTimeout(ctx, r.cfg.Timeout) // the resolver retries
		defer cancel()
		lock := []byte(format.KeyLock)
		_, err := m.Txn(ctx, &pb.TxnRequest{
			Compare: []*pb.Compare{request.ValueIs(lock, from)},
			Success: []*pb.RequestOp{request.Put(&pb.PutRequest{Key: lock, Value: to})},
		})
		return err
	}
	open, closed := h.At(0).Value(), h.At(1).Value()
	for _, m := range slices.Backward(r.cfg.Members) {
		if err := swapLock(ctx, m, open, closed); err != nil {
			return err
		}
	}
	err := r.eachMember(ctx, func(ctx context.Context, m *member.Member) error {
		return r.finishDecisions(ctx, m, func(format.Decided) bool { return true })
	})
	if err != nil {
		return err
	}
	r.cfg.OnAbort()
	return r.eachMember(ctx, func(ctx context.Context, m *member.Member) error { return swapLock(ctx, m, closed, nil) })
}

// finishDecisions applies and removes each decision record on m that holds a
// transaction selected by which. It skips this process's running transactions.
func (r *Runner) finishDecisions(ctx context.Context, m *member.Member, which func(t format.Decided) bool) error {
	decided, err := m.ReadDecided(ctx)
	if err != nil {
		return err
	}
	for id, d := range decided {
		if d.Aborted || r.isActive(id) || !slices.ContainsFunc(d.All(id), which) {
			continue
		}
		r.cfg.OnRollForward()
		if err := r.rollForward(ctx, m.Index, id, d); err != nil {
			return err
		}
	}
	return nil
}

// finishPartial finishes an occupier's oldest transaction if one of its parts
// has been missing for longer than the grace. Readers then need not wait for
// the occupation to end. The occupier may be alive: a part applies only once.
func (rs *resolver) finishPartial(now time.Time) {
	stamp, primary := rs.view.Partial()
	if stamp != rs.stuck.stamp {
		rs.stuck.stamp, rs.stuck.due = stamp, now.Add(max(feed.MinLockTTL, rs.grace())+rand.N(feed.MinLockTTL))
	}
	if stamp == 0 || now.Before(rs.stuck.due) {
		return
	}
	at, err := rs.runner.cfg.Ring.Member(primary)
	if err != nil {
		return // The log is about to fail, or the ring does not match the members.
	}
	rs.stuck.due = now.Add(rs.runner.cfg.Timeout)
	rs.spawn(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, rs.runner.cfg.Timeout)
		defer cancel()
		_ = rs.runner.finishDecisions(ctx, rs.runner.cfg.Members[at], func(t format.Decided) bool {
			return t.Stamp == stamp
		})
	})
}

// findSharedDecision searches the records of other transactions for transaction
// id. The caller must have aborted id first, so that a decision cannot appear
// later. It returns the record's ID and the decision, which is nil if there is
// none.
func findSharedDecision(
	ctx context.Context, primary *member.Member, id format.TxnID,
) (format.TxnID, *format.Decision, error) {
	decided, err := primary.ReadDecided(ctx)
	for of, d := range decided {
		if slices.ContainsFunc(d.With, func(t format.Decided) bool { return t.ID == id }) {
			return of, &d, nil
		}
	}
	return id, nil, err
}

// partUnderLocks rebuilds a rejected part for slots that are locked for its
// transaction. An occupier locks them when it releases a member while the
// decision is in doubt, and the stored part reads them when it is rejected.
// It returns nil if no slot is locked for id: the part was applied before.
func partUnderLocks(part *pb.TxnRequest, rejection *pb.TxnResponse, id format.TxnID, stamp int64) *pb.TxnRequest {
	txn := &pb.TxnRequest{}
	for _, r := range rejection.Responses {
		for _, kv := range r.GetResponseRange().GetKvs() {
			if h, held, err := format.ParseHolder(kv.Value); err != nil || !held || h.ID != id {
				continue
			}
			txn.Compare = append(txn.Compare, request.ValueIs(kv.Key, kv.Value))
			if !putsKey(part.Success, kv.Key) {
				txn.Success = append(txn.Success, request.Put(&pb.PutRequest{Key: kv.Key, Value: format.Number(stamp)}))
			}
		}
	}
	if len(txn.Compare) == 0 {
		return nil
	}
	txn.Success = append(txn.Success, request.Txn(&pb.TxnRequest{Success: part.Success}))
	return txn
}

// putsKey reports whether ops, or their nested success branches, put key.
func putsKey(ops []*pb.RequestOp, key []byte) bool {
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool {
		return slices.Equal(op.GetRequestPut().GetKey(), key) || putsKey(op.GetRequestTxn().GetSuccess(), key)
	})
}
