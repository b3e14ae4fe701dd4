package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// assignStamps gives ops consecutive stamps. If the queue has stalled or closed
// in the meantime, it requeues ops and abandons the stamps.
func (q *writeQueue) assignStamps(ops []*Op, first, epoch int64) {
	q.p.hold(q.index, first, epoch, len(ops))
	for i, op := range ops {
		op.stamp, op.epoch = first+int64(i), epoch
	}
	var abandoned []Stamp
	q.mu.Lock()
	if q.closed || q.stalled > 0 {
		abandoned = q.requeueLocked(ops)
	} else {
		q.stamped = append(q.stamped, ops...)
		q.policy.justStamped = true
	}
	q.mu.Unlock()
	q.p.abandon(q.index, abandoned...)
	syncutil.Wake(q.wakeSend)
}

// takePending removes and returns the operations that get the next stamps:
// enough to fill a batch together with those already stamped, but at most limit.
// An exclusive operation is returned alone, and only when no other operation in
// the queue has a stamp.
func (q *writeQueue) takePending(limit int) (ops []*Op, closed bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		q.stamping = false
		return nil, true
	}
	if q.stalled > 0 || q.hasExclusive || len(q.pending) == 0 || q.delayStampsLocked() {
		return nil, false
	}
	capacity, seen := min(q.maxOps()-len(q.stamped), limit), 0
	ops = make([]*Op, 0, max(min(capacity, len(q.pending)), 0))
	for _, op := range q.pending {
		if len(ops) >= capacity || op.exclusive() && len(ops) > 0 {
			break
		}
		if err := op.ctx.Err(); err != nil {
			op.finish(Result{Err: err})
			seen++
			continue
		}
		if op.exclusive() && (len(q.stamped) > 0 || q.batches > 0) {
			break
		}
		ops = append(ops, op)
		seen++
		if op.exclusive() {
			q.hasExclusive = true
			break
		}
	}
	q.pending = slices.Delete(q.pending, 0, seen)
	return ops, false
}

// fail finishes operations for which the allocation of stamps failed.
func (q *writeQueue) fail(ops []*Op, err error) {
	if q.p.ctx.Err() != nil {
		err = q.p.closeReason()
	}
	q.mu.Lock()
	q.hasExclusive = q.hasExclusive && !ops[0].exclusive()
	q.mu.Unlock()
	finish(ops, err)
}
