package crosstxn

import (
	"context"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A full member refuses every request with a put. So it cannot release a lock, apply a part,
// or store an abort record. A write that waits for any of those steps would block until the
// member has space. A full etcd rejects a write at once, so this file makes the waiting write
// fail with ErrNoSpace too.

// UntilFull returns the context for a transaction's wait for a lock, a latch, its place in a queue,
// or a snapshot. The context ends if one of the transaction's members is full, or if a lock that
// the transaction needs cannot be released because its primary is full. done then replaces the
// wait's error with the full member's error. The caller must call done, and must pass it nil if the
// transaction may have committed.
//
// UntilFull sends no request to healthy members. A process learns that a member is full when
// the member refuses one of its writes. That happens soon, because its resolver tries to
// release every overdue lock.
func (r *Runner) UntilFull(ctx context.Context, plan *translate.Plan) (_ context.Context, done func(error) error) {
	ctx, cancel := context.WithCancelCause(ctx)
	watch := func() {
		ctx, stop := r.cfg.Stopper.WithContext(ctx)
		defer stop()
		for {
			if err := r.blockedByFullMember(ctx, plan); wire.IsFull(err) {
				cancel(err)
			}
			if syncutil.Pause(ctx, feed.MinLockTTL) != nil {
				return
			}
		}
	}
	// Start to watch for full members only after a delay, because most waits end sooner.
	timer := time.AfterFunc(feed.MinLockTTL, func() { r.cfg.Stopper.Spawn(watch) })
	return ctx, func(err error) error {
		timer.Stop()
		cancel(nil)
		if cause := context.Cause(ctx); err != nil && wire.IsFull(cause) {
			return cause
		}
		return err
	}
}

// blockedByFullMember returns the "no space" error of a full member that the plan needs, or of the
// full primary of a transaction whose locks block the plan. It returns nil if there is no such
// member.
func (r *Runner) blockedByFullMember(ctx context.Context, plan *translate.Plan) error {
	for _, m := range slices.Concat(plan.Members, r.fullPrimaries(plan)) {
		if err := r.cfg.Members[m].StillFull(ctx); err != nil {
			return err
		}
	}
	return nil
}

// fullPrimaries returns the primaries of the transactions that hold a lock which the plan needs,
// and that cannot be aborted because their primary is full (see Runner.unabortable).
func (r *Runner) fullPrimaries(plan *translate.Plan) (primaries []int) {
	f := r.cfg.Feeds.Now()
	if f == nil {
		return nil
	}
	r.unabortable.Range(func(id, primary any) bool {
		isBlocked := func(s translate.Participant) bool {
			return slices.ContainsFunc(f.Log.SlotsLockedBy(s.Member, id.(format.TxnID)), func(slot int) bool {
				return s.Whole || slot == mergedlog.WholeMember || slices.Contains(s.Slots, slot)
			})
		}
		if slices.ContainsFunc(plan.Participants(r.cfg.Ring, r.cfg.MaxTxnOps), isBlocked) {
			primaries = append(primaries, primary.(int))
		}
		return true
	})
	return primaries
}

// noteRefusedAbort records that a full member has kept the resolver from aborting the transaction
// h, which it has been trying since began. The writes that wait for the transaction's locks then
// fail. It records nothing until feed.MaxLockTTL has passed, because a writer that is only slow
// still releases its locks on the healthy members.
func (r *Runner) noteRefusedAbort(h format.Holder, began time.Time) {
	if primary, err := r.cfg.Ring.Member(h.Primary); err == nil && time.Since(began) > feed.MaxLockTTL {
		r.unabortable.Store(h.ID, primary)
	}
}
