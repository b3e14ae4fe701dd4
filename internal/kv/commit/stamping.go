package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// stampLoop allocates stamps for pending operations until the queue is closed.
func (l *lane) stampLoop() {
	defer l.p.wg.Done()
	defer syncutil.Wake(l.wakeSend)
	for {
		ops, closed := l.wanting()
		if closed {
			return
		}
		if len(ops) == 0 {
			select {
			case <-l.wakeStamp:
				syncutil.Gather()
				continue
			case <-l.p.ctx.Done():
				return
			}
		}
		l.look(ops)
		first, epoch, err := l.p.cfg.Clock.Take(callers(ops).In(l.p.ctx), int64(len(ops)))
		if err != nil {
			l.fail(ops, err)
			continue
		}
		l.stamp(ops, first, epoch)
	}
}

// assignStamps gives ops consecutive stamps. If the queue has stalled or closed
// in the meantime, it requeues ops and abandons the stamps.
func (l *lane) stamp(ops []*Op, first, epoch int64) {
	l.p.hold(first, epoch, len(ops))
	for i, op := range ops {
		op.stamp, op.epoch = first+int64(i), epoch
	}
	var abandoned []Stamp
	l.mu.Lock()
	if l.closed || l.stalled > 0 {
		abandoned = l.requeueLocked(ops)
	} else {
		l.stamped = append(l.stamped, ops...)
		l.policy.unseen = true
	}
	l.mu.Unlock()
	l.p.surrender(l.index, abandoned...)
	syncutil.Wake(l.wakeSend)
}

// takePending removes and returns the operations that get the next stamps:
// enough to fill a batch together with those already stamped. An exclusive
// operation is returned alone, and only when no other operation in the queue
// has a stamp.
func (l *lane) wanting() (ops []*Op, closed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		l.stamping = false
		return nil, true
	}
	if l.stalled > 0 || l.alone || len(l.queue) == 0 || l.delayStampsLocked() {
		return nil, false
	}
	capacity, seen := l.maxOps()-len(l.stamped), 0
	ops = make([]*Op, 0, max(min(capacity, len(l.queue)), 0))
	for _, op := range l.queue {
		if len(ops) >= capacity || op.exclusive() && len(ops) > 0 {
			break
		}
		if err := op.ctx.Err(); err != nil {
			op.finish(Result{Err: err})
			seen++
			continue
		}
		if op.exclusive() && (len(l.stamped) > 0 || l.flights > 0) {
			break
		}
		ops = append(ops, op)
		seen++
		if op.exclusive() {
			l.alone = true
			break
		}
	}
	l.queue = slices.Delete(l.queue, 0, seen)
	return ops, false
}

// fail finishes operations for which the allocation of stamps failed.
func (l *lane) fail(ops []*Op, err error) {
	if l.p.ctx.Err() != nil {
		err = l.p.ended()
	}
	l.mu.Lock()
	l.alone = l.alone && !ops[0].exclusive()
	l.mu.Unlock()
	finish(ops, err)
}
