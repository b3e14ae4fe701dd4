package commit

import (
	"context"
	"slices"
	"sync"
	"time"
)

// lookup is one read of the key states that some operations are missing. It
// runs concurrently with the allocation of their stamps. If it is slow, it
// parks the operations, because their stamps would block every reader of the
// meta cluster.
type lookup struct {
	l    *lane
	ops  []*Op
	late *time.Timer // guarded by mu

	mu   sync.Mutex
	over bool
}

// startLookups starts reading the states that ops are missing, in as few
// requests as the member allows.
func (l *lane) look(ops []*Op) {
	k, keys := &lookup{l: l}, 0
	for _, op := range ops {
		if len(op.Missing) == 0 || op.asked {
			continue
		}
		op.asked = true
		if keys += len(op.Missing); keys > l.p.cfg.MaxTxnOps && len(k.ops) > 0 {
			k.start()
			k, keys = &lookup{l: l}, len(op.Missing)
		}
		k.ops = append(k.ops, op)
	}
	if len(k.ops) > 0 {
		k.start()
	}
}

func (k *lookup) start() {
	k.mu.Lock()
	k.late = time.AfterFunc(stallAfter, k.park)
	k.mu.Unlock()
	k.l.p.wg.Go(k.run)
}

// run reads the states and makes the operations ready, even if the read fails.
// Their guards then reject any wrong assumption.
func (k *lookup) run() {
	p := k.l.p
	var keys [][]byte
	for _, op := range k.ops {
		keys = append(keys, op.Missing...)
	}
	ctx, cancel := context.WithTimeout(callers(k.ops).In(p.ctx), p.cfg.Timeout)
	defer cancel()
	rev, states, err := k.l.member.States(ctx, keys)
	for _, op := range k.ops {
		if err == nil {
			n := len(op.Missing)
			op.Know(rev, states[:n:n])
			states = states[n:]
		}
	}
	k.mu.Lock()
	k.over = true
	k.late.Stop()
	k.mu.Unlock()
	for _, op := range k.ops {
		close(op.known)
	}
	k.l.unpark(k.ops)
}

// park parks the operations of a slow lookup. It rearms the timer to catch
// those that are not in the queue right now.
func (k *lookup) park() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.over {
		k.l.park(k.ops)
		k.late.Reset(stallAfter)
	}
}

// park moves ops from pending and stamped to parked, and abandons their stamps.
// It misses operations whose stamps are being allocated.
func (l *lane) park(ops []*Op) {
	l.mu.Lock()
	late := func(op *Op) bool { return slices.Contains(ops, op) }
	var parked, unstamped []*Op
	l.queue, parked = without(l.queue, late)
	l.stamped, unstamped = without(l.stamped, late)
	l.parked = slices.Concat(l.parked, parked, unstamped)
	abandoned := l.unstampLocked(unstamped)
	l.mu.Unlock()
	l.p.surrender(l.index, abandoned...)
	l.wake()
}

// unpark moves any of ops that are parked to the head of the queue.
func (l *lane) unpark(ops []*Op) {
	l.mu.Lock()
	var back []*Op
	l.parked, back = without(l.parked, func(op *Op) bool { return slices.Contains(ops, op) })
	l.queue = slices.Insert(l.queue, 0, back...)
	l.mu.Unlock()
	l.wake()
}

// partition splits ops into those that do not match and those that do.
func without(ops []*Op, match func(*Op) bool) (rest, matched []*Op) {
	for _, op := range ops {
		if match(op) {
			matched = append(matched, op)
		} else {
			rest = append(rest, op)
		}
	}
	return rest, matched
}
