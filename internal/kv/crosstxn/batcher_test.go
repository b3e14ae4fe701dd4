package crosstxn

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// pair returns a plan that puts a value at two keys on different members. No
// two pairs share a key.
func (w *txnHarness) pair(n int, value string) (plan *translate.Plan, keys [2]string) {
	req := &pb.TxnRequest{}
	for m := range keys {
		keys[m] = kvtest.KeyOn(w.ring, m, fmt.Sprintf("pair%d/%%d", n))
		req.Success = append(req.Success, kvtest.Put(keys[m], value))
	}
	return translate.NewPlan(req, w.ring), keys
}

func (w *txnHarness) slotOf(key string) int { return w.ring.Slot([]byte(key)) }

// runPairs runs n pair transactions concurrently and returns their revisions.
func (w *txnHarness) runPairs(p *process, n int) map[int64]bool {
	committed := make(chan int64, n)
	for i := range n {
		plan, _ := w.pair(i, "v")
		go func() { committed <- p.revision(plan) }()
	}
	revs := map[int64]bool{}
	for range n {
		revs[<-committed] = true
	}
	time.Sleep(enough)
	synctest.Wait()
	require.Empty(w.t, w.locks())
	require.Empty(w.t, w.decisions())
	require.Zero(w.t, w.stamps.count("taken"))
	f := p.batcherFor(batchKey{members: "[0 1]"})
	require.Zero(w.t, f.inFlight)
	require.Empty(w.t, f.waiting)
	return revs
}

func slow(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
	time.Sleep(time.Millisecond)
	return do()
}

// Transactions that arrive while others are in flight share requests, and each
// gets its own revision.
func TestConcurrentTransactionsAreBatched(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.setFault(slow)
		p := w.start()
		const n = 16
		require.Len(t, w.runPairs(p, n), n)
		require.EqualValues(t, n, p.decided.Load())
		decided := 0
		for _, wr := range w.tried() {
			if decides(wr.req) {
				decided++
			}
		}
		require.Less(t, decided, n-2, "most share")
	})
}

// Canceled callers do not hold up other transactions.
func TestCanceledCallersDoNotBlockTheBatcher(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.setFault(slow)
		p := w.start()
		for range 20 {
			var g sync.WaitGroup
			for i := range 16 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Duration(seed.N(t, 6000))*time.Microsecond)
				defer cancel()
				plan, _ := w.pair(100+i, "v")
				g.Go(func() { _, _ = p.Run(ctx, plan) })
			}
			g.Wait()
		}
		require.Len(t, w.runPairs(p, 16), 16)
	})
}

// Large transactions on the same keys run one at a time, concurrently with
// small ones.
func TestLargeAndSmallTransactionsRunConcurrently(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.setFault(slow)
		p := w.start()
		large := &pb.TxnRequest{}
		for i := range 120 {
			large.Success = append(large.Success, kvtest.Put(fmt.Appendf(nil, "large%d", i), ""))
		}
		var g sync.WaitGroup
		for range 4 {
			g.Go(func() {
				p.revision(translate.NewPlan(large, w.ring))
			})
		}
		require.Len(t, w.runPairs(p, 16), 16)
		g.Wait()
	})
}

// If part of a batch conflicts with a lock, each transaction continues alone,
// so the others need not wait.
func TestLockConflictDoesNotBlockTheBatch(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.setFault(slow)
		plan, theirs := w.pair(3, "theirs")
		other := w.start().locked(plan, 0, 1)
		free := 0
		for i := range 16 {
			if _, keys := w.pair(i, ""); w.slotOf(keys[0]) != w.slotOf(theirs[0]) && w.slotOf(keys[1]) != w.slotOf(theirs[1]) {
				free++
			}
		}
		p := w.start()
		revs := make(chan map[int64]bool)
		p.stopper.Spawn(func() { revs <- w.runPairs(p, 16) })
		time.Sleep(60 * time.Millisecond)
		require.Positive(t, free)
		// some are queued behind blocked transactions
		require.GreaterOrEqual(t, int(p.decided.Load()), free/2)
		other.abandon()
		require.Len(t, <-revs, 16)
	})
}

func TestABatchKeepsItsPlaceForTheCommonLatch(t *testing.T) {
	for name, whole := range map[string]bool{"slots": false, "whole members": true} {
		t.Run(name, func(t *testing.T) {
			within(t, func(t *testing.T, w *txnHarness) {
				p := w.start()
				plan := w.plan("v")
				if whole {
					plan = w.removal()
				}
				x := p.newTwoPhaseTxn(plan, true)
				common := x.claims()[1]
				other, err := p.latches.Acquire(t.Context(), []syncutil.LatchClaim{common})
				require.NoError(t, err)
				defer other.Release()
				defer time.AfterFunc(time.Minute, other.Release).Stop()
				err = x.latchBatch(t.Context(), true, &common)
				x.unlatch()
				if whole {
					require.ErrorIs(t, err, errLatchTimeout, "the batch has blocked the first member for a minute")
				} else {
					require.NoError(t, err)
				}
			})
		})
	}
}

// Each transaction takes effect once, even if the network loses requests.
func TestBatchesOverALossyNetwork(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.setFault(etcdfake.Faults{MaxDelay: 20 * time.Millisecond, LoseRequest: 0.05}.Interceptor(t))
		w.stamps.resolve = func(commit.Stamp) (mergedlog.Outcome, error) { return mergedlog.Outcome{Kind: mergedlog.Dead}, nil }
		p := w.start()
		p.resolve()
		p.stopper.Spawn(func() {
			for syncutil.Pause(p.stopper.Context(), lockPollInterval) == nil {
				p.resolver.Kick() // as its streams would
			}
		})
		const n = 40
		require.Len(t, w.runPairs(p, n), n)
		for i := range n {
			_, keys := w.pair(i, "")
			for m, s := range w.servers {
				resp, err := s.Client(nil).Range(t.Context(), &pb.RangeRequest{Key: []byte(keys[m])})
				require.NoError(t, err)
				require.EqualValues(t, 1, resp.Kvs[0].Version)
			}
		}
	})
}
