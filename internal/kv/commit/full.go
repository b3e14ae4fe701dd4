package commit

import (
	"context"
	"maps"
	"slices"
	"time"

	"go.uber.org/zap"
)

// recordTimeout limits how long a refused write waits for the coordinator.
const recordTimeout = 500 * time.Millisecond

// checkSpace fails if the queue's member is still full. A writer that keeps trying
// therefore takes no stamps, which would be lost if its process died.
func (q *writeQueue) checkSpace(ctx context.Context) error {
	if q.member.StillFull == nil {
		return nil
	}
	return q.member.StillFull(ctx)
}

// failHeldBack passes a batch's refusal on to the exclusive operations that were already waiting
// when it was sent. They wait for an idle queue, but the queue of a full member keeps
// retrying its marks.
func (b *batch) failHeldBack(refusal error) {
	q := b.q
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, op := range b.heldBack {
		if i := slices.Index(q.pending, op); i >= 0 {
			q.pending = slices.Delete(q.pending, i, i+1)
			op.finish(Result{Err: refusal})
			q.wake() // Other operations may be waiting behind it.
		}
	}
}

// canMark reports whether the queue's member can be expected to take a mark.
func (q *writeQueue) canMark() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.healthyLocked() && !q.full
}

// recordAbandoned stores abandoned stamps on the coordinator after a member has
// refused them, because the other members may be full too. The queues still try to
// mark them, since earlier releases know only marks. While none can, the same stamps
// come here again and again, which also retries a failure.
func (p *Pipeline) recordAbandoned(epoch int64, stamps []int64) {
	if p.cfg.RecordAbandoned == nil || p.stopped() {
		return
	}
	stamps = p.unrecorded(epoch, stamps)
	if len(stamps) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(p.ctx, recordTimeout)
	defer cancel()
	if err := p.cfg.RecordAbandoned(ctx, epoch, stamps); err != nil {
		p.cfg.Logger.Debug("failed to record abandoned stamps on the coordinator", zap.Error(err))
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, stamp := range stamps {
		p.recorded[Stamp{stamp, epoch}] = true
	}
}

// unrecorded returns the stamps that are neither on the coordinator nor closed.
func (p *Pipeline) unrecorded(epoch int64, stamps []int64) []int64 {
	closed := p.cfg.Closed()
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.recorded, func(s Stamp, _ bool) bool { return s.Rev <= closed })
	return slices.DeleteFunc(slices.Clone(stamps), func(stamp int64) bool {
		return stamp <= closed || p.recorded[Stamp{stamp, epoch}]
	})
}
