package commit

import (
	"context"
	"maps"
	"slices"
	"time"

	"go.uber.org/zap"
)

// recordTimeout limits the request of recordAbandoned to the coordinator. The caller of a
// write that a full member has refused waits for that request.
const recordTimeout = 500 * time.Millisecond

// checkSpace returns a "no space" error if the queue's member has refused a write and is still
// full. Callers check this before they take stamps, so that a writer that keeps retrying takes
// none. Readers would wait for such stamps if the writer's process died.
func (q *writeQueue) checkSpace(ctx context.Context) error {
	if q.member.StillFull == nil {
		return nil
	}
	return q.member.StillFull(ctx)
}

// failHeldBack is called after a full member has refused the batch. It fails, with the same error,
// the exclusive operations that have been pending since before the batch was sent. They would
// otherwise wait indefinitely: an exclusive operation needs an idle queue, and the queue of a full
// member keeps retrying the marks of its abandoned stamps.
func (b *batch) failHeldBack(refusal error) {
	q := b.q
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, op := range b.heldBack {
		if i := slices.Index(q.pending, op); i >= 0 {
			q.pending = slices.Delete(q.pending, i, i+1)
			op.finish(Result{Err: refusal})
			q.wake() // Other operations may have been waiting behind the failed operation.
		}
	}
}

// canMark reports whether the queue is healthy and its member has space, so that it can
// probably write the mark of an abandoned stamp.
func (q *writeQueue) canMark() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.healthyLocked() && !q.full
}

// recordAbandoned stores abandoned stamps on the coordinator after a full member has refused
// their marks, because the other members may be full too. The queues keep trying to mark the
// stamps on a member. Each refused attempt calls recordAbandoned again, so it needs no retry loop
// of its own.
func (p *Pipeline) recordAbandoned(epoch int64, stamps []int64) {
	if p.cfg.RecordAbandoned == nil || p.aborted() {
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

// unrecorded returns the given stamps, without those that this process has already stored on the
// coordinator and those at or below the closed revision.
func (p *Pipeline) unrecorded(epoch int64, stamps []int64) []int64 {
	closed := p.cfg.Closed()
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.recorded, func(s Stamp, _ bool) bool { return s.Rev <= closed })
	return slices.DeleteFunc(slices.Clone(stamps), func(stamp int64) bool {
		return stamp <= closed || p.recorded[Stamp{stamp, epoch}]
	})
}
