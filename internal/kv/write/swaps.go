package write

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/fair"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// awaitSwapTurn lets one compare-and-swap of a key at a time go on to take locks. A swap
// that has had to wait has probably lost to the one before. It then gives up its turn and
// asks a snapshot, and if it writes nothing there, gets its response instead of a turn.
// So the losers fail together, and not one by one under locks.
//
// The turn affects speed, never results. A swap keeps it after maxLosses wrong guesses.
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
