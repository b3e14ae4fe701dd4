package commit

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Resolve determines the outcome of a stamp whose request to a member failed with err. Unless err
// proves a rejection (see Definite), it looks for the outcome in the log, so the InDoubtTracker
// must be tracking the stamp. It returns err itself if nothing was committed, and the caller must
// then abandon the stamp. It returns ErrUnknown if the outcome can no longer be determined.
func (p *Pipeline) Resolve(member int, s Stamp, err error) (mergedlog.Outcome, error) {
	if Definite(err) {
		return mergedlog.Outcome{}, err
	}
	b := &batch{q: p.queues[member], epoch: s.Epoch}
	find := func() (mergedlog.Outcome, error) { return b.awaitOutcome(s.Rev, s.Rev) }
	if wire.IsFull(err) {
		find = func() (mergedlog.Outcome, error) { return b.currentOutcome(s.Rev) }
	}
	out, findErr := find()
	switch {
	case findErr != nil:
		// Record for Quiet that the outcome of s is unknown. If several stamps commit together, s
		// is the lowest, and a fence at s stops them all.
		p.traffic.maxUnknown.Raise(s.Rev)
		return out, p.unknownOutcome(findErr)
	case out.Kind == 0:
		return out, err
	}
	return out, nil
}

// unknownOutcome wraps the error that prevented resolving a write in
// ErrUnknown.
func (p *Pipeline) unknownOutcome(err error) error {
	if why := p.closeReason(); why != nil && p.ctx.Err() != nil {
		// Include only the text of the close reason. Wrapping ErrClosed would tell the caller that
		// nothing was committed.
		return fmt.Errorf("%w: %s", ErrUnknown, why.Error())
	}
	return fmt.Errorf("%w: %w", ErrUnknown, err)
}

// resolveNoSpace finds and delivers the outcomes of operations after the "no space" error cause,
// despite which etcd may have applied the request. The server has already processed the request,
// so an operation committed only if the log shows its mark by the member's current revision.
// resolve would not work here, because the server has no space to write a fence. abandoned holds
// the abandoned stamps whose marks the request carried.
func (b *batch) resolveNoSpace(ops []builtOp, abandoned []int64, cause error) {
	if len(ops) == 0 {
		_ = syncutil.Pause(b.q.p.ctx, resendAfter)
		return
	}
	results := make([]Result, len(ops))
	var refused []int64
	for i, op := range ops {
		out, err := b.currentOutcome(op.stamp)
		results[i] = b.resolvedResult(out, err)
		if err == nil && out.Kind == 0 {
			results[i] = Result{Err: cause}
			refused = append(refused, op.stamp)
		}
	}
	// Record the abandoned stamps on the coordinator before the callers learn of the refusal,
	// because the callers may then exit.
	b.q.p.recordAbandoned(b.epoch, slices.Concat(abandoned, refused))
	b.abandon(b.q.index+1, refused...)
	b.deliver(ops, func(i int) Result { return results[i] })
}

// currentOutcome returns what the log shows for a stamp as of the member's current revision. It
// retries readOutcome until that succeeds or cannot succeed. The result's Kind is 0 if the stamp
// has left no trace.
func (b *batch) currentOutcome(stamp int64) (mergedlog.Outcome, error) {
	timeout := &wire.RetryTimeout{First: b.q.p.cfg.Timeout}
	for {
		out, err := b.readOutcome(stamp, timeout)
		if err == nil || isPermanent(err) || syncutil.Pause(b.q.p.ctx, resendAfter) != nil {
			return out, err
		}
		if err := b.damage(); err != nil {
			return out, err
		}
	}
}

// readOutcome waits for the log to reach the member's current revision, and
// returns what it shows for the stamp.
func (b *batch) readOutcome(stamp int64, timeout *wire.RetryTimeout) (mergedlog.Outcome, error) {
	p := b.q.p
	ctx, cancel := timeout.Limit(b.callersContext())
	defer cancel()
	rev, err := b.q.member.Revision(ctx)
	if err != nil {
		return mergedlog.Outcome{}, err
	}
	return p.cfg.InDoubt.Seen(ctx, b.q.index, b.epoch, stamp, rev)
}

// isPermanent reports whether the InDoubtTracker would return err again.
func isPermanent(err error) bool {
	return errors.Is(err, mergedlog.ErrUntracked) || errors.Is(err, mergedlog.ErrForgotten)
}

// damage returns an error if the batch's member is damaged.
func (b *batch) damage() error {
	if b.q.member.Damage == nil {
		return nil
	}
	return b.q.member.Damage()
}

// stampsOf returns the stamps of ops.
func stampsOf(ops []builtOp) []int64 {
	out := make([]int64, len(ops))
	for i, o := range ops {
		out[i] = o.stamp
	}
	return out
}

// wrongEpochResult is the result of an operation that was rejected because the
// member is in another epoch.
func wrongEpochResult(int) Result { return Result{Outcome: translate.Outcome{Fenced: true}} }

// deliver finishes ops, where result(i) is the result of ops[i]. It calls their OnOutcome before
// it releases their stamps and keys, so that the next operations on those keys are built on the
// new states.
func (b *batch) deliver(ops []builtOp, result func(i int) Result) {
	q := b.q
	stamps := stampsOf(ops)
	for i, o := range ops {
		if r := result(i); r.Err == nil {
			if o.OnOutcome != nil {
				o.OnOutcome(o.stamp, r.Outcome)
			}
			if h := q.p.cfg.OnRejection; h != nil && !r.Outcome.Committed {
				h(q.index, r.Outcome.Fenced)
			}
		}
	}
	q.p.cfg.InDoubt.Untrack(q.index, b.epoch, stamps...)
	q.p.release(b.stamps(stamps...)...)
	q.mu.Lock()
	for _, o := range ops {
		q.order.freeKeys(o.Op)
	}
	q.mu.Unlock()
	for i, o := range ops {
		r := result(i)
		r.Stamp = o.stamp
		r.Epoch = b.epoch
		o.finish(r)
	}
}

// resolvedResult converts an outcome from the log, or the failure to get one,
// to a Result.
func (b *batch) resolvedResult(out mergedlog.Outcome, err error) Result {
	if err != nil {
		return Result{Err: b.q.p.unknownOutcome(err)}
	}
	applied := out.Kind == mergedlog.Committed
	return Result{Resolved: true, Outcome: translate.Outcome{
		Committed: applied, MemberRev: out.Rev,
		// Report a fence only if the stamp's mark says so. Without a mark, the operation may have
		// failed a guard instead, so the caller must not trust the states it was built on.
		Fenced: !applied && out.Reason == format.MarkFenced,
	}}
}

// resolve reads the outcomes from the member's log after the response was lost.
// It raises the member's fence until the log shows them: a stamp that has not
// committed before the fence never will.
func (b *batch) resolve(ops []builtOp, cause error) {
	if len(ops) == 0 {
		_ = syncutil.Pause(b.q.p.ctx, resendAfter)
		return
	}
	p := b.q.p
	p.cfg.Logger.Info("resolving a member transaction whose response was lost",
		zap.String("member", b.q.member.Name), zap.Int("operations", len(ops)), zap.Error(cause))
	var high int64
	for _, o := range ops {
		high = max(high, o.stamp)
	}
	for i := range ops {
		out, err := b.awaitOutcome(ops[i].stamp, high)
		if err == nil && out.Kind == mergedlog.Dead {
			// Mark the stamp as abandoned. Without a mark, readers would have to fence it off
			// on every other member too, and a full member refuses a fence.
			b.abandon(b.q.index+1, ops[i].stamp)
		}
		r := b.resolvedResult(out, err)
		b.deliver(ops[i:i+1], func(int) Result { return r })
	}
}

// awaitOutcome waits until the log shows the outcome of a stamp. After each grace period without
// an outcome, it raises the member's fence to high, the highest stamp of the request, so that the
// request can no longer commit.
func (b *batch) awaitOutcome(stamp, high int64) (mergedlog.Outcome, error) {
	p := b.q.p
	for {
		ctx, cancel := context.WithTimeout(p.ctx, p.cfg.Grace())
		out, err := p.cfg.InDoubt.Outcome(ctx, b.q.index, b.epoch, stamp)
		cancel()
		if err == nil || isPermanent(err) || p.ctx.Err() != nil {
			return out, err
		}
		if err := b.damage(); err != nil {
			return out, err
		}
		rctx, rcancel := context.WithTimeout(b.callersContext(), p.cfg.Timeout)
		if err := b.q.member.RaiseFence(rctx, b.epoch, high); err != nil {
			_ = syncutil.Pause(b.q.p.ctx, 50*time.Millisecond)
		}
		rcancel()
	}
}
