package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// stampLoop takes stamps from the clock for the operations in the queue, until the lane is closed.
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

// stamp gives operations their stamps. If the lane has stalled or closed meanwhile, they go back to the queue and the stamps are
// surrendered.
func (l *lane) stamp(ops []*Op, first, epoch int64) {
	l.p.hold(first, epoch, len(ops))
	for i, op := range ops {
		op.stamp, op.epoch = first+int64(i), epoch
	}
	var given []Stamp
	l.mu.Lock()
	if l.closed || l.stalled > 0 {
		given = l.requeueLocked(ops)
	} else {
		l.stamped = append(l.stamped, ops...)
		l.policy.unseen = true
	}
	l.mu.Unlock()
	l.p.surrender(l.index, given...)
	syncutil.Wake(l.wakeSend)
}

// wanting takes the operations that get the next stamps off the queue: as many as make a batch of what is stamped, or one exclusive
// operation, when no other operation of this lane has a stamp.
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
	room, seen := l.maxOps()-len(l.stamped), 0
	ops = make([]*Op, 0, max(min(room, len(l.queue)), 0))
	for _, op := range l.queue {
		if len(ops) >= room || op.exclusive() && len(ops) > 0 {
			break
		}
		if err := op.ctx.Err(); err != nil { // its caller has gone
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

// fail ends operations for which the clock gave no stamps.
func (l *lane) fail(ops []*Op, err error) {
	if l.p.ctx.Err() != nil {
		err = l.p.ended()
	}
	l.mu.Lock()
	l.alone = l.alone && !ops[0].exclusive()
	l.mu.Unlock()
	finish(ops, err)
}
