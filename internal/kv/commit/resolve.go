package commit

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Resolve determines the outcome of a stamp whose request to a member failed
// with err. Unless err is definite, it consults the member's log, so the
// InDoubtTracker must be tracking the stamp. It returns err itself if nothing
// was committed, and the caller must then abandon the stamp. It returns
// ErrUnknown if the outcome can no longer be determined.
func (p *Pipeline) Settle(member int, s Stamp, err error) (mergedlog.Outcome, error) {
	if Definite(err) {
		return mergedlog.Outcome{}, err
	}
	b := &flight{l: p.lanes[member], epoch: s.Epoch}
	find := func() (mergedlog.Outcome, error) { return b.outcome(s.Rev, s.Rev) }
	if wire.Full(err) {
		find = func() (mergedlog.Outcome, error) { return b.decided(s.Rev) }
	}
	out, findErr := find()
	switch {
	case findErr != nil:
		// If several stamps commit together, s is the lowest, and a fence at s
		// stops them all.
		p.traffic.unsure.Raise(s.Rev)
		return out, p.unknown(findErr)
	case out.Kind == 0:
		return out, err
	}
	return out, nil
}

// unknownOutcome wraps the error that prevented resolving a write in
// ErrUnknown.
func (p *Pipeline) unknown(err error) error {
	if why := p.ended(); why != nil && p.ctx.Err() != nil {
		// Do not wrap why: ErrClosed would imply that nothing was committed.
		return fmt.Errorf("%w: %s", ErrUnknown, why.Error())
	}
	return fmt.Errorf("%w: %w", ErrUnknown, err)
}

// resolveNoSpace resolves operations after a "no space" error. The server has
// already processed the request, so an operation committed only if the log
// shows its mark by the member's current revision. resolve would not work here,
// because the server has no space to write a fence.
func (b *flight) lookBack(ops []built, cause error) {
	if len(ops) == 0 {
		_ = syncutil.Pause(b.l.p.ctx, resendAfter)
		return
	}
	for i := range ops {
		out, err := b.decided(ops[i].stamp)
		r := b.settled(out, err)
		if err == nil && out.Kind == 0 {
			r = Result{Err: cause}
			b.giveUp(b.l.index+1, ops[i].stamp)
		}
		b.deliver(ops[i:i+1], func(int) Result { return r })
	}
}

// currentOutcome retries readOutcome until it succeeds or cannot succeed. Kind
// is 0 if the stamp has left no trace.
func (b *flight) decided(stamp int64) (mergedlog.Outcome, error) {
	for {
		out, err := b.seen(stamp)
		if err == nil || final(err) || syncutil.Pause(b.l.p.ctx, resendAfter) != nil {
			return out, err
		}
	}
}

// readOutcome waits for the log to reach the member's current revision, and
// returns what it shows for the stamp.
func (b *flight) seen(stamp int64) (mergedlog.Outcome, error) {
	p := b.l.p
	ctx, cancel := context.WithTimeout(b.waited(), p.cfg.Timeout)
	defer cancel()
	rev, err := b.l.member.Present(ctx)
	if err != nil {
		return mergedlog.Outcome{}, err
	}
	return p.cfg.Doubts.Seen(ctx, b.l.index, b.epoch, stamp, rev)
}

// isPermanent reports whether the InDoubtTracker would return err again.
func final(err error) bool {
	return errors.Is(err, mergedlog.ErrUntracked) || errors.Is(err, mergedlog.ErrForgotten)
}

// stampsOf returns the stamps of ops.
func stampsOf(ops []built) []int64 {
	out := make([]int64, len(ops))
	for i, o := range ops {
		out[i] = o.stamp
	}
	return out
}

// wrongEpochResult is the result of an operation that was rejected because the
// member is in another epoch.
func refused(int) Result { return Result{Outcome: translate.Outcome{Fenced: true}} }

// deliver reports the outcomes to ops, releases their stamps and keys, and
// finishes them.
func (b *flight) deliver(ops []built, result func(i int) Result) {
	l := b.l
	stamps := stampsOf(ops)
	for i, o := range ops {
		if r := result(i); r.Err == nil {
			if o.Learn != nil {
				o.Learn(o.stamp, r.Outcome)
			}
			if h := l.p.cfg.OnRefusal; h != nil && !r.Outcome.Landed {
				h(l.index, r.Outcome.Fenced)
			}
		}
	}
	l.p.cfg.Doubts.Untrack(l.index, b.epoch, stamps...)
	l.p.release(b.stamps(stamps...)...)
	l.mu.Lock()
	for _, o := range ops {
		l.order.freeKeys(o.Op)
	}
	l.mu.Unlock()
	for i, o := range ops {
		r := result(i)
		r.Stamp, r.Epoch = o.stamp, b.epoch
		o.finish(r)
	}
}

// resolvedResult converts an outcome from the log, or the failure to get one,
// to a Result.
func (b *flight) settled(out mergedlog.Outcome, err error) Result {
	if err != nil {
		return Result{Err: b.l.p.unknown(err)}
	}
	landed := out.Kind == mergedlog.Landed
	return Result{Settled: true, Outcome: translate.Outcome{
		Landed: landed, MemberRev: out.Rev,
		// Without a mark, the operation may have failed a guard rather than the
		// fence, so the states it was built on may be stale.
		Fenced: !landed && out.Reason == format.MarkFenced,
	}}
}

// resolve reads the outcomes from the member's log after the response was lost.
// It raises the member's fence until the log shows them: a stamp that has not
// committed before the fence never will.
func (b *flight) settle(ops []built, cause error) {
	if len(ops) == 0 {
		_ = syncutil.Pause(b.l.p.ctx, resendAfter)
		return
	}
	p := b.l.p
	p.cfg.Logger.Info("resolving a member transaction whose response was lost", zap.String("member", b.l.member.Name), zap.Int("operations", len(ops)), zap.Error(cause))
	var high int64
	for _, o := range ops {
		high = max(high, o.stamp)
	}
	for i := range ops {
		r := b.settled(b.outcome(ops[i].stamp, high))
		b.deliver(ops[i:i+1], func(int) Result { return r })
	}
}

// awaitOutcome waits until the log shows the outcome of a stamp. After each
// grace period without one, it raises the fence to high.
func (b *flight) outcome(stamp, high int64) (mergedlog.Outcome, error) {
	p := b.l.p
	for {
		ctx, cancel := context.WithTimeout(p.ctx, p.cfg.Grace())
		out, err := p.cfg.Doubts.Outcome(ctx, b.l.index, b.epoch, stamp)
		cancel()
		if err == nil || final(err) || p.ctx.Err() != nil {
			return out, err
		}
		rctx, rcancel := context.WithTimeout(b.waited(), p.cfg.Timeout)
		if err := b.l.member.Raise(rctx, b.epoch, high); err != nil {
			_ = syncutil.Pause(b.l.p.ctx, 50*time.Millisecond)
		}
		rcancel()
	}
}
