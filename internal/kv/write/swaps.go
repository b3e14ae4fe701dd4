package write

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/fair"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// This file guesses that a compare-and-swap has lost to another write, so that a snapshot
// can answer it early. A guess affects speed, never results: the snapshot decides.

// swappedKeyHasChanged reports whether another process has changed a swapped key since it
// was read. The swap has then probably lost, and the member would reject its pin anyway.
//
// This process's own puts do not count. They could overtake every further read, whereas
// the rejection returns a value from behind them in the queue.
func (t *transaction) swappedKeyHasChanged() bool {
	changed := func(key []byte) bool {
		read, _, found := t.lastRead(key)
		if !found {
			return false
		}
		if _, known := t.knownState(key); known {
			return false
		}
		cached, _ := t.cached(key)
		stillAbsent := read.KV == nil && cached.MemberCreate == 0
		return !cached.Own && !stillAbsent
	}
	return slices.ContainsFunc(t.plan.Keys, changed) && slices.ContainsFunc(t.plan.Swapped(), changed)
}

// rejectedSwapHasLost reports whether a swap writes nothing on the states that its rejection
// has returned. It then skips the backoff, during which it would keep its key's turn.
func (t *transaction) rejectedSwapHasLost() bool {
	if t.rejected == (commit.Stamp{}) || t.plan.Exclusive() || len(t.plan.Swapped()) == 0 {
		return false
	}
	return len(t.missing()) == 0 && !t.wouldWrite()
}

// awaitSwapTurn lets one compare-and-swap of a key at a time go on to take locks. A swap
// that has had to wait has probably lost to the one before. It then gives up its turn and
// asks a snapshot, and if it writes nothing there, gets its response instead of a turn.
// So the losers fail together, and not one by one under locks.
//
// A swap keeps its turn after maxLosses wrong guesses.
// After feed.MaxLockTTL it goes on without the turn, whose holder may be waiting for a
// lock on some other key.
func (t *transaction) awaitSwapTurn(ctx context.Context) (*pb.TxnResponse, error) {
	w := t.writer
	hashes := w.shares.appendWritten(nil, &commit.Op{Keys: t.whole.Swapped()})
	if len(hashes) == 0 {
		return nil, nil
	}
	flow := fair.FlowOf(ctx, fair.MembersOf(w.cfg.Reads.MembersOfPlan(t.whole)...))
	waiting, cancel := context.WithTimeout(ctx, feed.MaxLockTTL)
	defer cancel()
	for guesses := 0; ; guesses++ {
		for _, hash := range hashes {
			key, err := w.swaps.Acquire(waiting, writtenKey{hash, flow.Members}, flow, 1)
			if err != nil {
				t.turns.release()
				return nil, ctx.Err()
			}
			t.turns.keys = append(t.turns.keys, key)
		}
		if guesses == maxLosses || !t.turns.waited() {
			return nil, nil
		}
		t.turns.release()
		resp, writes, err := w.cfg.Reads.EvaluateUnstamped(ctx, t.whole, false)
		if err != nil || !writes {
			return resp, err
		}
	}
}

// waited reports whether an earlier write had the turn on one of the keys.
func (ts *turns) waited() bool {
	return slices.ContainsFunc(ts.keys, func(key fair.KeyedShare[writtenKey]) bool { return key.Waited })
}
