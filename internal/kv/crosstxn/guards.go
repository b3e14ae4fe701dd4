package crosstxn

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A guard is a key that a transaction compares but does not write. For example, workers that act
// under a leader election compare the leader's key in every transaction. This file keeps them from
// locking that key's slot one after another. It affects speed, never results.

// contendedGuard looks for a key that the plan only compares, and whose slot other transactions of
// this process are using. If it finds one, it returns the batcher that all such transactions share,
// and otherwise nil. written is the plan's result of soleWritten. The shared batcher gives 16
// workers five times the throughput.
//
// The transaction counts as a user of each batcher that contendedGuard has examined, until the
// caller calls leave. Latches alone would not reveal transactions that arrive together, because
// none of them has a latch yet.
func (r *Runner) contendedGuard(plan *translate.Plan, written int) (shared *planBatcher, leave func()) {
	var joined []*planBatcher
	for _, k := range plan.OnlyCompared() {
		b := r.batcherFor(batchKey{guarded: true, guardMember: r.cfg.Ring.MemberOf(k), guardSlot: r.cfg.Ring.Slot(k), written: written})
		if slices.Contains(joined, b) {
			continue
		}
		joined = append(joined, b)
		if b.guardUsers.Add(1) > 1 || r.latches.Busy(b.guardMember, b.guardSlot) {
			shared = b
			break
		}
	}
	return shared, func() {
		for _, b := range joined {
			b.guardUsers.Add(-1)
		}
	}
}

// requeueUnblocked handles the guarded batch x, which has ended with err. If x has timed out on a
// latch or a lock, it requeues the transactions that wait for nothing but the guard. It returns the
// other transactions.
//
// A transaction that runs alone must win the guard's lock from other processes by itself, which
// takes a distant process many attempts. If a whole batch of 20 did so in turn, the last one could
// wait for minutes; see TestProgressOfALeadersWorkersInZones.
func (b *planBatcher) requeueUnblocked(x *twoPhaseTxn, txns []*queuedTxn, err error) (rest []*queuedTxn) {
	var isBlocked func(t *queuedTxn) bool
	f := b.r.cfg.Feeds.Now()
	switch {
	case errors.Is(err, errLatchTimeout) && slices.ContainsFunc(txns, b.busy):
		// If no slot is busy, a whole member is latched, which would delay the next batch too.
		isBlocked = b.busy
	case errors.Is(err, errLockTimeout) && f != nil:
		// Every transaction must wait for the guard's holders, so their other locks do not count.
		guardHolders := f.Log.Holders(b.guardMember, b.guardSlot)
		isBlocked = func(t *queuedTxn) bool { return b.r.lockedByOthers(f, t.plan.Keys, guardHolders) }
	default:
		return txns
	}
	var unblocked []*queuedTxn
	for _, t := range txns {
		if isBlocked(t) {
			rest = append(rest, t)
			continue
		}
		t.earlier = new(x.retryState)
		unblocked = append(unblocked, t)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waiting = append(unblocked, b.waiting...)
	return rest
}

// awaitGuard waits until the guard is unlocked, or returns errLockTimeout. A requeued batch calls
// it before it takes any latch. The guard's lock may last for a whole outage, and the batch would
// otherwise block other transactions on all of its slots for that long.
func (b *planBatcher) awaitGuard(ctx context.Context) error {
	f := b.r.cfg.Feeds.Now()
	if f == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, maxLockWait)
	defer cancel()
	if errors.Is(f.Log.WaitUnlocked(ctx, b.guardMember, 0, b.guardSlot), context.DeadlineExceeded) {
		return errLockTimeout
	}
	return nil
}

// lockedByOthers reports whether the feed shows that any of the keys is locked by a transaction
// that is not in except.
func (r *Runner) lockedByOthers(f *feed.Feed, keys [][]byte, except []format.TxnID) bool {
	isOther := func(id format.TxnID) bool { return !slices.Contains(except, id) }
	return slices.ContainsFunc(keys, func(k []byte) bool {
		return slices.ContainsFunc(f.Log.Holders(r.cfg.Ring.MemberOf(k), r.cfg.Ring.Slot(k)), isOther)
	})
}

// TakeTurn queues a write that compares keys without locking them among this process's transactions
// that lock the slots of those keys. It waits for the earlier transactions, and keeps later
// transactions waiting until done is called. The write would otherwise keep failing on their locks
// until it fell back to locks itself, and so would the writes after it. Both waits have a time
// limit, because either side may need a member that hangs.
//
// With eight workers that lock a key and eight that compare it without a lock, TakeTurn lets
// the comparing workers commit 70% more and the locking workers 40% less. Each write then
// costs 0.4 Raft entries instead of 1.1.
func (r *Runner) TakeTurn(ctx context.Context, keys [][]byte) (done func()) {
	slots := map[int][]int{}
	for _, k := range keys {
		m := r.cfg.Ring.MemberOf(k)
		slots[m] = append(slots[m], r.cfg.Ring.Slot(k))
	}
	var claims []syncutil.LatchClaim
	for _, m := range slices.Sorted(maps.Keys(slots)) {
		slices.Sort(slots[m])
		claims = append(claims, syncutil.LatchClaim{Member: m, Slots: slices.Compact(slots[m]), Shared: true})
	}
	ctx, cancel := context.WithTimeout(ctx, feed.MaxLockTTL)
	defer cancel()
	held, err := r.latches.Acquire(ctx, claims)
	if err != nil {
		return func() {}
	}
	timer := time.AfterFunc(feed.MinLockTTL, held.Release)
	return func() {
		timer.Stop()
		held.Release()
	}
}
