package crosstxn

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// decision returns a request that stores an empty decision.
func decision(id format.TxnID) *pb.TxnRequest {
	put := &pb.PutRequest{Key: format.TxnKey(id), Value: format.Number(1)}
	return kvtest.Txn(request.Put(put), translate.PutManifest())
}

// part returns a part that writes name on the member with the given index.
func part(t *testing.T, member int, name byte) format.DecidedPart {
	txn, err := proto.Marshal(decision(format.TxnID{name}))
	require.NoError(t, err)
	return format.DecidedPart{Member: numbers[member], Txn: txn}
}

func nameOf(req *pb.TxnRequest) byte {
	return req.Success[0].GetRequestPut().Key[len(format.TxnKey(format.TxnID{}))-16]
}

func TestPartsAreRetriedInOrder(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		w.setFault(etcdfake.Faults{MaxDelay: 100 * time.Millisecond, LoseRequest: 0.4, LoseReply: 0.4}.Interceptor(t))
		over := map[int]bool{}
		var mu sync.Mutex
		require.NoError(t, p.applyAll(t.Context(), format.Decided{Parts: []format.DecidedPart{part(t, 1, 'a'), part(t, 0, 'b'), part(t, 1, 'c'), part(t, 1, 'd')}}, func(member int) {
			mu.Lock()
			defer mu.Unlock()
			over[member] = true
		}))
		require.Len(t, w.decisions(), 4)
		require.Equal(t, map[int]bool{0: true, 1: true}, over)
		var order []byte
		for _, wr := range w.tried() {
			if wr.member == 1 {
				order = append(order, nameOf(wr.req))
			}
		}
		require.Equal(t, "acd", string(slices.Compact(order)), "a part is sent only after the previous one is applied")
	})
}

// A member that does not accept its parts does not block callers that wait for
// latches on another member.
func TestEachMemberIsReportedDoneSeparately(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		w.servers[1].SetDown(true)
		var reported []int
		var mu sync.Mutex
		ctx, cancel := context.WithCancel(t.Context())
		applied := make(chan error, 1)
		p.stopper.Spawn(func() {
			applied <- p.applyAll(ctx, format.Decided{Parts: []format.DecidedPart{part(t, 0, 'a'), part(t, 0, 'b'), part(t, 1, 'c')}}, func(member int) {
				mu.Lock()
				defer mu.Unlock()
				reported = append(reported, member)
			})
		})
		synctest.Wait()
		mu.Lock()
		require.ElementsMatch(t, []int{0, 1}, reported, "when it is done, or does not respond")
		mu.Unlock()
		require.Len(t, w.decisions(), 2)
		cancel()
		require.Error(t, <-applied)
		require.Error(t, p.cfg.Members[1].WaitAvailable(ctx, time.Second), "those that come next wait for it before they lock anything")
	})
}

func TestDecisionsAreRemovedInBatchesAfterADelay(t *testing.T) {
	const each = 100
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		for n := range each {
			for i := range w.servers {
				id := format.TxnID{byte(i), byte(n)}
				_, err := w.servers[i].Client(nil).Txn(t.Context(), decision(id))
				require.NoError(t, err)
				p.cleaner.add(i, id)
			}
		}
		failed := map[*pb.TxnRequest]bool{}
		w.setFault(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			w.mu.Lock()
			defer w.mu.Unlock()
			if r := req.(*pb.TxnRequest); !failed[r] { // each request once
				failed[r] = true
				return nil, etcdfake.ErrLost
			}
			return do()
		})
		time.Sleep(cleanInterval - 1)
		synctest.Wait()
		require.Len(t, w.decisions(), 2*each)
		require.Empty(t, w.tried())
		time.Sleep(enough)
		synctest.Wait()
		require.Empty(t, w.decisions(), "nothing is lost when requests fail")
		width := translate.MaxCompares(128)
		require.Len(t, failed, 2*((each+width-1)/width))
	})
}

// A decision that is added during a sweep is not forgotten.
func TestTheNextSweepTakesWhatCameDuringTheLast(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		add := func(n byte) {
			_, err := w.servers[0].Client(nil).Txn(t.Context(), decision(format.TxnID{n}))
			require.NoError(t, err)
			p.cleaner.add(0, format.TxnID{n})
		}
		w.setFault(etcdfake.Faults{MaxDelay: time.Second}.Interceptor(t))
		for n := range byte(50) {
			add(n)
			time.Sleep(30 * time.Millisecond)
		}
		time.Sleep(enough)
		synctest.Wait()
		require.Empty(t, w.decisions())
		require.Less(t, len(w.tried()), 50)
	})
}

// A primary that is out of space gets one request at a time, with growing
// backoff.
func TestCleanerBacksOffFromAFullPrimary(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		w.setFault(func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
			return nil, rpctypes.ErrGRPCNoSpace
		})
		for n := range byte(100) {
			p.cleaner.add(0, format.TxnID{n})
			time.Sleep(cleanInterval)
		}
		require.Less(t, len(w.tried()), 100)
	})
}

// When the process stops, the cleaner skips its delay and makes one attempt.
func TestTheCleanerEndsWithTheProcess(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		p.cleaner.add(0, format.TxnID{1})
		w.servers[0].SetDown(true)
		begin := time.Now()
		p.stopper.Stop(syncutil.ErrClosed)
		p.stopper.Wait()
		require.Zero(t, time.Since(begin))
		require.Len(t, w.tried(), 1)
		p.cleaner.add(0, format.TxnID{2}) // starts nothing
	})
}

func TestUnlockRestoresSlotClocks(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		resp, err := w.start().Run(t.Context(), w.plan("old")) // slots have clocks
		require.NoError(t, err)
		synctest.Wait()
		clocks := func() (all []string) {
			for i, s := range w.servers {
				all = append(all, string(s.Get(string(format.SlotKey(w.ring.Slot(w.keyOn(i)))))))
			}
			return all
		}
		found := clocks()
		require.Equal(t, string(format.Number(resp.Header.Revision)), found[0])

		other, p := w.start(), w.start()
		first := other.locked(w.plan("first"), 1)
		x := p.newTwoPhaseTxn(w.plan("second"), false)
		x.begin(w.feed)
		ended := make(chan error, 1)
		p.stopper.Spawn(func() { ended <- x.lock(t.Context(), w.feed) })
		synctest.Wait()
		require.EqualValues(t, 1, p.waits.Load())
		require.Equal(t, []int{1}, w.locks(), "a waiting transaction holds no locks")
		require.Equal(t, found[0], clocks()[0])
		first.abandon()
		require.ErrorIs(t, <-ended, errRetry)
		require.Equal(t, found, clocks())
		require.Zero(t, w.feed.Log.Locked())
	})
}

// Locks that cannot be released are left to the resolvers, and the caller does
// not wait for them.
func TestUnlockDoesNotRetry(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		x := p.locked(w.plan("never"), 0, 1)
		w.servers[1].SetDown(true)
		begin := time.Now()
		x.abandon()
		require.Zero(t, time.Since(begin))
		require.Equal(t, []int{1}, w.locks())
		require.False(t, p.isActive(x.holder.ID))
		w.servers[1].SetDown(false)
		p.resolve()
		time.Sleep(enough)
		synctest.Wait()
		require.Empty(t, w.locks())
	})
}

// Two processes write the same keys, and one dies. The remaining writers finish
// in turn.
func TestRun(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.start().locked(w.plan("dead"), 0, 1)
		processes := []*process{w.start(), w.start()}
		var g sync.WaitGroup
		var mu sync.Mutex
		stamps := map[int64]string{}
		for _, p := range processes {
			p.resolve()
			for _, value := range []string{"x", "y", "z"} {
				g.Go(func() {
					rev := p.revision(w.plan(value))
					mu.Lock()
					defer mu.Unlock()
					stamps[rev] = value
				})
			}
		}
		g.Wait()
		time.Sleep(enough)
		synctest.Wait()
		require.Len(t, stamps, 6)
		last := int64(0)
		for s := range stamps {
			last = max(last, s)
		}
		require.Equal(t, []string{stamps[last], stamps[last]}, []string{w.value(0), w.value(1)})
		require.Empty(t, w.locks())
		require.Empty(t, w.decisions())
		require.EqualValues(t, 6, processes[0].decided.Load()+processes[1].decided.Load())
		require.Zero(t, w.stamps.count("taken"))
	})
}

func TestLockTTLIsBounded(t *testing.T) {
	x := &twoPhaseTxn{lockTTL: feed.MinLockTTL}
	for range 20 {
		x.locksLost()
	}
	require.Equal(t, lockTTLLimit, x.lockTTL)
}
