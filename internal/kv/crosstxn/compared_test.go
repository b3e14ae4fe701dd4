package crosstxn

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// lockingAll returns a transaction that locks its compared keys, as after its premises have failed.
func (p *process) lockingAll(req *pb.TxnRequest) *twoPhaseTxn {
	x := p.newTwoPhaseTxn(translate.NewPlan(req, p.w.ring), true)
	x.unproved = maxUnproved
	x.reconsiderPremises()
	return x
}

func (p *process) runLockingAll(ctx context.Context, req *pb.TxnRequest) error {
	_, err := p.runTwoPhase(ctx, p.lockingAll(req))
	return err
}

func TestASlowReleaseKeepsTheDecision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTxnHarness(t, "a", "b", "c")
		p := w.start()
		req := &pb.TxnRequest{
			Compare: []*pb.Compare{request.CreateIs(w.keyOn(1), 0), request.CreateIs(w.keyOn(2), 0)},
			Success: []*pb.RequestOp{kvtest.Put(w.keyOn(0), "v")},
		}
		x := p.lockingAll(req)
		x.participants[2].Whole, x.participants[2].Slots = true, nil // as for a compared range
		x.setSoleWritten(0)
		x.begin(w.feed)
		require.NoError(t, x.lock(t.Context(), w.feed))
		time.Sleep(x.holder.TTL)
		d, err := x.decideNow(t)
		require.NoError(t, err)
		require.Len(t, d.Parts, 1)
		require.Len(t, w.decisions(), 1)
		p.cfg.Members[2].KV = w.servers[2].Client(func(ctx context.Context, _ proto.Message, _ func() (proto.Message, error)) (proto.Message, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		})
		x.finish(d)
		time.Sleep(time.Second)
		assert.Len(t, w.decisions(), 1, "its part is not applied yet")
		p.stop()
		w.start().resolve()
		time.Sleep(time.Minute)
		assert.Empty(t, w.locks())
		assert.GreaterOrEqual(t, w.feed.Log.Closed(), d.Stamp)
	})
}

func TestAKeyIsLockedOnlyWhileItKeepsChanging(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		put := []*pb.RequestOp{kvtest.Put(w.keyOn(0), "v")}
		req := &pb.TxnRequest{Compare: []*pb.Compare{request.CreateIs(w.keyOn(1), 0)}, Success: put, Failure: put}
		plan := translate.NewPlan(req, w.ring)
		require.NoError(t, p.runLockingAll(t.Context(), req))
		for range 2 {
			p.revision(w.planOver("changed", 1))
			for range steadyAttempts - 1 {
				p.revision(plan)
				require.Empty(t, p.newTwoPhaseTxn(plan, true).premises)
			}
		}
		p.revision(plan)
		require.NotEmpty(t, p.newTwoPhaseTxn(plan, true).premises)

		// The key changes between any two attempts, but they are far apart.
		require.NoError(t, p.runLockingAll(t.Context(), req))
		time.Sleep(time.Second)
		p.revision(w.planOver("changed", 1))
		p.revision(plan)
		require.NotEmpty(t, p.newTwoPhaseTxn(plan, true).premises)
	})
}

func TestAnErrorOfOneTransactionMakesNoOtherLockItsGuard(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		req := kvtest.PutTxn(string(w.keyOn(0)), "v")
		req.Compare = []*pb.Compare{request.CreateIs(w.keyOn(1), 0)}
		x := p.newTwoPhaseTxn(translate.NewPlan(req, w.ring), true)
		require.ErrorIs(t, x.unlessAssumed(rpctypes.ErrGRPCCompacted), errRetry)
		x.reconsiderPremises()
		require.Empty(t, x.premises)
		require.NotEmpty(t, p.newTwoPhaseTxn(x.plan, true).premises)
	})
}

// Writes that lock a changing guard share a serial batcher, whichever key their guard is.
func TestAStrandedGuardDoesNotStallWritesWithAnotherGuard(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTxnHarness(t, "a", "b", "c")
		p := w.start()
		w.start().locked(w.planOver("stranded", 0, 1), 0, 1)
		p.cfg.Members[0].MarkDown()
		putIfAbsent := func(ctx context.Context, guard []byte) error {
			req := kvtest.PutTxn(kvtest.KeyOn(w.ring, 2, string(guard)+"/%d"), "v")
			req.Compare = []*pb.Compare{request.CreateIs(guard, 0)}
			plan := translate.NewPlan(req, w.ring)
			p.newTwoPhaseTxn(plan, true).noteChanging([][]byte{guard})
			_, err := p.Run(ctx, plan)
			return err
		}
		stranded, free := w.keyOn(1), w.keyOn(1)
		for n := 0; w.ring.Slot(free) == w.ring.Slot(stranded); n++ {
			free = []byte(kvtest.KeyOn(w.ring, 1, fmt.Sprint("free", n, "-%d")))
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		var blocked sync.WaitGroup
		for range 4 {
			blocked.Go(func() { assert.ErrorIs(t, putIfAbsent(ctx, stranded), context.DeadlineExceeded) })
			synctest.Wait()
		}
		assert.NoError(t, putIfAbsent(ctx, free))
		blocked.Wait()
	})
}

func TestOppositeGuardsFinish(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		for _, s := range w.servers {
			etcdfake.Seed(t, s, format.LeaseKey(5), format.LeaseRecord{Grant: 1, TTL: 60}.Encode())
		}
		var both sync.WaitGroup
		for i := range 2 {
			p := w.start()
			p.latency = map[int]time.Duration{0: 5 * time.Millisecond, 1: 5 * time.Millisecond}
			put := []*pb.RequestOp{request.Put(&pb.PutRequest{Key: w.keyOn(i), Lease: 5})}
			req := &pb.TxnRequest{Compare: []*pb.Compare{request.CreateIs(w.keyOn(1-i), 0)}, Success: put, Failure: put}
			both.Go(func() {
				time.Sleep(time.Duration(i) * time.Millisecond)
				assert.NoError(t, p.runLockingAll(ctx, req), "after %d lock waits", p.waits.Load())
			})
		}
		both.Wait()
	})
}

func TestAResponseNeedsNoRelease(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.setFault(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if cs := req.(*pb.TxnRequest).Compare; len(cs) > 0 && format.KindOf(cs[0].Key) == format.KindSlot {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return do()
		})
		req := &pb.TxnRequest{Compare: []*pb.Compare{request.CreateIs(w.keyOn(1), 0)}, Success: []*pb.RequestOp{kvtest.Put(w.keyOn(0), "v")}}
		began := time.Now()
		require.NoError(t, w.start().runLockingAll(t.Context(), req))
		assert.Less(t, time.Since(began), time.Second)
	})
}

// No resolver runs here, as none could act if the primary had failed.
func TestALostReleaseIsRepeated(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		var lost atomic.Bool
		w.setFault(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if cs := req.(*pb.TxnRequest).Compare; len(cs) > 0 && format.KindOf(cs[0].Key) == format.KindSlot && !lost.Swap(true) {
				return nil, rpctypes.ErrGRPCTimeout
			}
			return do()
		})
		req := &pb.TxnRequest{Compare: []*pb.Compare{request.CreateIs(w.keyOn(1), 0)}, Success: []*pb.RequestOp{kvtest.Put(w.keyOn(0), "v")}}
		require.NoError(t, w.start().runLockingAll(t.Context(), req))
		time.Sleep(enough)
		require.True(t, lost.Load())
		require.Empty(t, w.locks())
	})
}
