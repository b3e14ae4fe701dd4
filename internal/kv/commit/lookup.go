package commit

import (
	"context"
	"slices"
	"sync"
	"time"
)

// lookup is one read, from the member, of the key states that some operations need before they can
// be built (Op.Missing). It runs concurrently with the allocation of their stamps. If it is slow,
// it parks the operations: they give up their stamps until the read ends, because those stamps
// would block every reader of the meta cluster.
type lookup struct {
	q         *writeQueue
	ops       []*Op
	parkTimer *time.Timer // parkTimer parks the operations if the read is slow. mu guards it.

	mu   sync.Mutex
	done bool
}

// startLookups starts reading the states that ops are missing, in as few
// requests as the member allows.
func (q *writeQueue) startLookups(ops []*Op) {
	k := &lookup{q: q}
	keys := 0
	for _, op := range ops {
		if len(op.Missing) == 0 || op.lookupStarted {
			continue
		}
		op.lookupStarted = true
		keys += len(op.Missing)
		if keys > q.p.cfg.MaxTxnOps && len(k.ops) > 0 {
			k.start()
			k = &lookup{q: q}
			keys = len(op.Missing)
		}
		k.ops = append(k.ops, op)
	}
	if len(k.ops) > 0 {
		k.start()
	}
}

func (k *lookup) start() {
	k.mu.Lock()
	k.parkTimer = time.AfterFunc(stallAfter, k.park)
	k.mu.Unlock()
	k.q.p.wg.Go(k.run)
}

// run reads the states, and then lets the operations be built, even if the read has failed. An
// operation then assumes a state for each key, and its guards reject a wrong assumption.
func (k *lookup) run() {
	p := k.q.p
	var keys [][]byte
	for _, op := range k.ops {
		keys = append(keys, op.Missing...)
	}
	ctx, cancel := context.WithTimeout(callers(k.ops).In(p.ctx), p.cfg.Timeout)
	defer cancel()
	rev, states, err := k.q.member.States(ctx, keys)
	for _, op := range k.ops {
		if err == nil {
			n := len(op.Missing)
			op.SetStates(rev, states[:n:n])
			states = states[n:]
		}
	}
	k.mu.Lock()
	k.done = true
	k.parkTimer.Stop()
	k.mu.Unlock()
	for _, op := range k.ops {
		close(op.statesLoaded)
	}
	k.q.unpark(k.ops)
}

// park makes the operations of a slow lookup give up their stamps until the lookup ends. It rearms
// the timer, because writeQueue.park misses operations whose stamps are being allocated.
func (k *lookup) park() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.done {
		k.q.park(k.ops)
		k.parkTimer.Reset(stallAfter)
	}
}

// park moves ops from pending and stamped to parked, and abandons their stamps.
// It misses operations whose stamps are being allocated.
func (q *writeQueue) park(ops []*Op) {
	q.mu.Lock()
	late := func(op *Op) bool { return slices.Contains(ops, op) }
	var parked, unstamped []*Op
	q.pending, parked = partition(q.pending, late)
	q.stamped, unstamped = partition(q.stamped, late)
	q.parked = slices.Concat(q.parked, parked, unstamped)
	abandoned := q.unstampLocked(unstamped)
	q.mu.Unlock()
	q.p.abandon(q.index, abandoned...)
	q.wake()
}

// unpark moves any of ops that are parked to the head of the queue.
func (q *writeQueue) unpark(ops []*Op) {
	q.mu.Lock()
	var back []*Op
	q.parked, back = partition(q.parked, func(op *Op) bool { return slices.Contains(ops, op) })
	q.pending = slices.Insert(q.pending, 0, back...)
	q.mu.Unlock()
	q.wake()
}

// partition splits ops into those that do not match and those that do.
func partition(ops []*Op, match func(*Op) bool) (rest, matched []*Op) {
	for _, op := range ops {
		if match(op) {
			matched = append(matched, op)
		} else {
			rest = append(rest, op)
		}
	}
	return rest, matched
}
