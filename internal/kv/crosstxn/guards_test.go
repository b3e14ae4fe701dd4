package crosstxn

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// workers is the number of workers in these tests. Worker n puts a key in the nth slot of each
// member, and all of them compare a key in the following slot of the second member.
const workers = 5

// keyIn returns a key in the nth slot of a member.
func (w *txnHarness) keyIn(member, n int) string {
	slot := w.ring.SlotsOf(member)[n]
	for i := 0; ; i++ {
		if key := fmt.Sprint("k", i); w.slotOf(key) == slot {
			return key
		}
	}
}

// putsIn returns a plan that puts a key in the nth slot of both members, if the compares hold.
func (w *txnHarness) putsIn(n int, compares ...*pb.Compare) *translate.Plan {
	puts := []*pb.RequestOp{kvtest.Put(w.keyIn(0, n), "v"), kvtest.Put(w.keyIn(1, n), "v")}
	return translate.NewPlan(&pb.TxnRequest{Compare: compares, Success: puts}, w.ring)
}

func (w *txnHarness) workerPlan(worker int) *translate.Plan {
	return w.putsIn(worker, request.Absent([]byte(w.keyIn(1, workers)), nil))
}

// startWorkers starts the workers in order. The first two run alone, because each finds its
// batcher idle. The others form one batch.
func (p *process) startWorkers() *sync.WaitGroup {
	p.latency = map[int]time.Duration{0: time.Millisecond, 1: time.Millisecond}
	var running sync.WaitGroup
	for worker := range workers {
		plan := p.w.workerPlan(worker)
		running.Go(func() { p.revision(plan) })
		synctest.Wait()
	}
	return &running
}

// countDecisions counts the decisions that commit from now on.
func (w *txnHarness) countDecisions() *atomic.Int64 {
	var committed atomic.Int64
	w.setFault(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		resp, err := do()
		if txn, _ := resp.(*pb.TxnResponse); decides(req) && txn.GetSucceeded() {
			committed.Add(1)
		}
		return resp, err
	})
	return &committed
}

// Transactions that arrive together must find each other, although none of them has a latch yet.
func TestAGuardIsContendedBeforeItIsLatched(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		for range 2 {
			first, leaveFirst := p.contendedGuard(w.workerPlan(0), severalMembers)
			second, leaveSecond := p.contendedGuard(w.workerPlan(1), severalMembers)
			require.Nil(t, first)
			require.NotNil(t, second)
			leaveFirst()
			leaveSecond()
		}
	})
}

// The guard's latch comes last here. If it came before the blocked slot's latch, the blocked
// transaction would hold it while it waits, and so delay the other workers.
func TestAGuardedBatchLeavesOnlyItsBlockedTransactionBehind(t *testing.T) {
	const blocked = 3
	for name, block := range map[string]func(t *testing.T, p *process) (release func()){
		"latch": func(t *testing.T, p *process) func() {
			slot := []int{p.w.ring.SlotsOf(0)[blocked]}
			held, err := p.latches.Acquire(t.Context(), []syncutil.LatchClaim{{Member: 0, Slots: slot}})
			require.NoError(t, err)
			return held.Release
		},
		"lock": func(t *testing.T, p *process) func() {
			other := p.w.start().newTwoPhaseTxn(p.w.putsIn(blocked), false)
			other.begin(p.w.feed)
			require.NoError(t, other.lockParticipant(t.Context(), p.w.feed, other.participantOn(0)))
			return other.abandon
		},
	} {
		t.Run(name, func(t *testing.T) {
			within(t, func(t *testing.T, w *txnHarness) {
				p := w.start()
				release := block(t, p)
				committed := w.countDecisions()
				running := p.startWorkers()
				time.Sleep(time.Minute)
				decided := p.decided.Load()
				decisions := committed.Load()
				release()
				running.Wait()
				require.EqualValues(t, workers-1, decided)
				require.EqualValues(t, 3, decisions, "one each for the first two workers, and one for the rest")
				require.EqualValues(t, workers, p.decided.Load())
			})
		})
	}
}

// The guard's holder also has a slot of the batch, as the batch of a dead process may.
func TestAGuardedBatchOutlastsTheLockOfItsGuard(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		other := w.start().locked(w.workerPlan(3), 0, 1)
		p := w.start()
		committed := w.countDecisions()
		running := p.startWorkers()
		time.Sleep(time.Minute)
		for range 10 { // The waiting batch must not block other transactions on its slots.
			require.False(t, p.latches.Busy(0, w.ring.SlotsOf(0)[workers-1]))
			time.Sleep(time.Second)
		}
		other.abandon()
		running.Wait()
		require.EqualValues(t, workers, p.decided.Load())
		require.EqualValues(t, 3, committed.Load(), "one each for the first two workers, and one for the rest")
	})
}

// A transaction whose compare fails needs no lock, so it must not wait in the batch.
func TestAFailedGuardLeavesARequeuedBatch(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		other := w.start().locked(w.workerPlan(3), 0, 1)
		defer other.abandon()
		w.unstamped = errors.New("evaluated on a snapshot")
		p := w.start()
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		results := make(chan error, workers)
		for worker := range workers {
			plan := w.workerPlan(worker)
			go func() {
				_, err := p.Run(ctx, plan)
				results <- err
			}()
			synctest.Wait()
		}
		time.Sleep(time.Minute)
		created := member.KeyState{MemberMod: 2, MemberCreate: 2, Stamp: 2, Create: 2, Version: 1}
		p.cfg.Cache.Learn([]byte(w.keyIn(1, workers)), created)
		for range workers {
			require.ErrorIs(t, <-results, w.unstamped)
		}
	})
}
