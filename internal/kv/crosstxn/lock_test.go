package crosstxn

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// removal returns a range delete over both members, which needs whole-member
// locks.
func (w *txnHarness) removal() *translate.Plan {
	return translate.NewPlan(&pb.TxnRequest{Success: []*pb.RequestOp{
		request.Delete(&pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}),
	}}, w.ring)
}

// begin starts acquiring a transaction's locks.
func (p *process) begin(plan *translate.Plan) (x *twoPhaseTxn, ended <-chan error) {
	x = p.newTwoPhaseTxn(plan, false)
	x.begin(p.w.feed)
	done := make(chan error, 1)
	p.stopper.Spawn(func() { done <- x.lock(p.stopper.Context(), p.w.feed) })
	synctest.Wait()
	return x, done
}

// A transaction that needs a whole member with locked slots reserves the
// member. That blocks new slot locks, and the transaction continues once the
// old ones are released.
func TestAMemberIsReserved(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		_, err := w.start().Run(t.Context(), w.plan("old"))
		require.NoError(t, err)
		synctest.Wait()
		other := w.start().locked(w.plan("other"), 1)
		p := w.start()
		ended := make(chan error, 1)
		p.stopper.Spawn(func() {
			_, err := p.Run(p.stopper.Context(), w.removal())
			ended <- err
		})
		synctest.Wait()
		require.Empty(t, ended)
		require.ElementsMatch(t, []int{0, 1, 1}, w.locks(), "both members, and the slot that was locked before")
		require.Zero(t, p.waits.Load(), "it releases nothing meanwhile")

		late := w.start()
		x := late.newTwoPhaseTxn(w.plan("late"), false)
		x.begin(w.feed)
		var held *lockConflictError
		require.ErrorAs(t, x.lockParticipant(t.Context(), w.feed, 1), &held, "no more of the member's slots are locked")

		other.abandon()
		require.NoError(t, <-ended)
		synctest.Wait()
		require.Equal(t, []string{"", ""}, []string{w.value(0), w.value(1)})
		require.Empty(t, w.locks())
		require.Zero(t, w.stamps.count("taken"))
	})
}

// comparesSlots reports whether a request makes its member load a range of slot records.
func comparesSlots(w write) bool {
	return slices.ContainsFunc(w.req.Compare, func(c *pb.Compare) bool { return len(c.RangeEnd) > 0 })
}

// The log shows that no slot is locked, or the member does if its stream lags.
func TestAWholeMemberIsLockedWithoutLoadingItsSlots(t *testing.T) {
	for name, wantReads := range map[string]int{"current": 0, "lagging": 1} {
		t.Run(name, func(t *testing.T) {
			within(t, func(t *testing.T, w *txnHarness) {
				if wantReads > 0 {
					defer w.hold(1)()
				}
				w.start().revision(w.plan("old"))
				synctest.Wait()
				var reads atomic.Int64
				w.setRead(func(int, int) { reads.Add(1) })
				x, ended := w.start().begin(w.removal())
				require.Len(t, ended, 1)
				require.NoError(t, <-ended)
				require.EqualValues(t, wantReads, reads.Load())
				require.False(t, slices.ContainsFunc(w.tried(), comparesSlots))
				x.abandon()
			})
		})
	}
}

// While a stream resumes, waiting for it and reading again would keep other writers out for longer.
func TestAWholeMemberIsLockedInOneRequestWhileItsStreamResumes(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		defer w.hold(1)()
		w.feed.Log.SetResuming(1, true)
		w.start().revision(w.plan("old"))
		synctest.Wait()
		w.forget()
		var reads atomic.Int64
		w.setRead(func(int, int) { reads.Add(1) })
		x := w.start().locked(w.removal(), 1)
		require.Zero(t, reads.Load())
		require.Len(t, w.tried(), 1)
		require.True(t, comparesSlots(w.tried()[0]))
		x.abandon()
	})
}

// The holder of a slot creates a key just after the member was locked and read. The log
// may show that the slot is free because it is behind the slot's lock, or past its release.
func TestAWholeMemberIsReadAfterItsSlotsAreReleased(t *testing.T) {
	for _, stream := range []string{"current", "lagging", "resuming"} {
		within(t, func(t *testing.T, w *txnHarness) {
			if stream != "current" {
				defer w.hold(1)()
			}
			w.feed.Log.SetResuming(1, stream == "resuming")
			other := w.start().locked(w.plan("new"), 0, 1)
			d, err := other.decideNow(t)
			require.NoError(t, err)
			p := w.start()
			var applied atomic.Bool
			w.setFault(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				resp, err := do()
				if !applied.Swap(true) {
					other.finish(d)
					time.Sleep(time.Millisecond)
				}
				return resp, err
			})
			x := p.locked(w.removal(), 1)
			require.NoError(t, x.lockParticipant(t.Context(), w.feed, 0))
			deleted, err := x.decideNow(t)
			require.NoError(t, err)
			require.EqualValues(t, 2, deleted.Results[0][0].Deleted, "the stream is %s", stream)
		})
	}
}

// A transaction that needs a member reserved by another takes the next
// reservation. It does not wait for a moment when no slot is locked.
func TestAMemberIsReservedInTurn(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		_, err := w.start().Run(t.Context(), w.plan("old"))
		require.NoError(t, err)
		synctest.Wait()
		other := w.start().locked(w.plan("other"), 0)
		first, _ := w.start().begin(w.removal())
		p := w.start()
		ended := make(chan error, 1)
		p.stopper.Spawn(func() {
			_, err := p.Run(p.stopper.Context(), w.removal())
			ended <- err
		})
		synctest.Wait()
		require.EqualValues(t, 1, p.waits.Load())
		first.abandon()
		synctest.Wait()
		require.Equal(t, []int{0, 0}, w.locks(), "the slot, and the member")
		other.abandon()
		require.NoError(t, <-ended)
	})
}

// A transaction that released a member because a slot stayed locked waits only
// for that slot, since other slots may be locked at any time.
func TestAMemberIsReservedAgain(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		stays := w.start().locked(w.planOver("stays", 0), 0)
		p := w.start()
		_, ended := p.begin(w.removal())
		time.Sleep(maxReserveTime)
		require.EqualValues(t, 1, p.waits.Load())
		key := kvtest.KeysOn(w.ring, 0, 2, "k%d")[1]
		later := w.start().locked(translate.NewPlan(kvtest.PutTxn(key, ""), w.ring), 0)
		stays.abandon()
		synctest.Wait()
		require.Len(t, ended, 1, "it waits for the other slot")
		require.ErrorIs(t, <-ended, errRetry)
		later.abandon()
	})
}

// Canceling a read of the primary does not mark the primary unavailable, which
// would make other transactions wait for it.
func TestCanceledCallerIsNotAnOutage(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		x := p.newTwoPhaseTxn(w.plan("never"), true)
		x.begin(w.feed)
		ctx, leave := context.WithCancel(t.Context())
		leave()
		require.ErrorIs(t, x.pin(ctx, 0), context.Canceled)
		require.True(t, p.allAvailable(x.plan.Members))
		x.abandon()
	})
}

// Two processes may each lock what the other needs next. They do not keep
// retrying in lockstep.
func TestConflictingTransactionsDoNotLivelock(t *testing.T) {
	for name, first := range map[string]int{"over the same members": 0, "with primaries of their own": 1} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newTxnHarness(t, "a", "b", "c", "d")
				w.setFault(slow)
				p, q := w.start(), w.start()
				p.latency, q.latency = map[int]time.Duration{2: 10 * time.Millisecond}, map[int]time.Duration{3: 10 * time.Millisecond}
				begin := time.Now()
				ended := make(chan struct{})
				go func() {
					defer close(ended)
					p.revision(w.planOver("p", 0, 2, 3))
				}()
				q.revision(w.planOver("q", first, 2, 3))
				<-ended
				require.Less(t, time.Since(begin), time.Second)
				require.Positive(t, p.waits.Load()+q.waits.Load())
				time.Sleep(enough)
				require.Equal(t, w.value(2), w.value(3))
			})
		})
	}
}

// A reserved member is read only under the reservation. A transaction that
// loses it starts over with a longer lock TTL.
func TestBrokenReservationRestartsTheTransaction(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		other := w.start().locked(w.plan("other"), 1)
		x, ended := w.start().begin(w.removal())
		require.Empty(t, ended)
		require.NoError(t, w.start().resolver.resolve(t.Context(), x.holder, &wire.RetryTimeout{First: time.Second}))
		other.abandon()
		require.ErrorIs(t, <-ended, errRetry)
		require.Equal(t, 2*x.holder.TTL, x.lockTTL)
		require.Empty(t, w.locks())
	})
}

// If the log ends while a transaction waits under its reservation, the
// transaction continues with the next log.
func TestAReservationOutlivesTheLog(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.start().locked(w.plan("other"), 1)
		_, ended := w.start().begin(w.removal())
		require.Empty(t, ended)
		w.feed.Log.Fail(mergedlog.ErrOverrun)
		require.ErrorIs(t, <-ended, errRetry)
	})
}

const lease = 7

// leased returns a plan that puts a value at one key of each member, either
// with a lease or keeping the keys' current lease.
func (w *txnHarness) leased(value string, keep bool) *translate.Plan {
	req := &pb.TxnRequest{}
	for i := range w.servers {
		put := &pb.PutRequest{Key: w.keyOn(i), Value: []byte(value), IgnoreLease: keep}
		if !keep {
			put.Lease = lease
		}
		req.Success = append(req.Success, request.Put(put))
	}
	return translate.NewPlan(req, w.ring)
}

// grant writes the lease's record on each member.
func (w *txnHarness) grant(rec format.LeaseRecord) {
	for _, s := range w.servers {
		etcdfake.Seed(w.t, s, format.LeaseKey(lease), rec.Encode())
	}
}

// holders returns the number of transactions that hold the lease, by member.
func (w *txnHarness) holders() (n []int) {
	key, end := format.HeldRange(lease)
	for _, s := range w.servers {
		resp, err := s.Client(nil).Range(w.t.Context(), &pb.RangeRequest{Key: key, RangeEnd: end, CountOnly: true})
		require.NoError(w.t, err)
		n = append(n, int(resp.Count))
	}
	return n
}

// leaseOf returns the lease of plan's key on a member.
func (w *txnHarness) leaseOf(member int) int64 {
	h, _, err := format.ParseHeader(w.servers[member].Get(string(w.keyOn(member))))
	require.NoError(w.t, err)
	return h.Lease
}

// A transaction holds its leases with its locks. They are released when its
// parts are applied, when it unlocks, and when another process aborts it.
func TestLeasesAreHeldWithTheLocks(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.grant(format.LeaseRecord{Grant: 1, TTL: 60})
		p := w.start()
		x := p.locked(w.leased("never", false), 0, 1)
		require.Equal(t, []int{1, 1}, w.holders())
		x.abandon()
		require.Equal(t, []int{0, 0}, w.holders())

		x = p.locked(w.leased("never", false), 0, 1)
		p.active.Delete(x.holder.ID) // its writer has died
		w.start().resolve()
		time.Sleep(enough)
		synctest.Wait()
		require.Empty(t, w.locks())
		require.Equal(t, []int{0, 0}, w.holders())

		_, err := p.Run(t.Context(), w.leased("new", false))
		require.NoError(t, err)
		synctest.Wait()
		require.Equal(t, []int{0, 0}, w.holders())
		for i := range w.servers {
			require.Equal(t, "new", w.value(i))
			require.EqualValues(t, lease, w.leaseOf(i))
		}
	})
}

// The leases that keys keep are known only under the locks, so the next attempt
// holds those too.
func TestKeptLeasesAreHeldInTheNextAttempt(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.grant(format.LeaseRecord{Grant: 1, TTL: 60})
		p := w.start()
		_, err := p.Run(t.Context(), w.leased("old", false))
		require.NoError(t, err)
		synctest.Wait()
		w.forget()
		_, err = p.Run(t.Context(), w.leased("new", true))
		require.NoError(t, err)
		synctest.Wait()
		var holds []bool // for each request that locks the primary
		for _, wr := range w.tried() {
			if locks, held := lockedBy(wr.req); wr.member == 0 && locks {
				holds = append(holds, held)
			}
		}
		require.Equal(t, []bool{false, true}, holds)
		require.Equal(t, []int{0, 0}, w.holders())
		for i := range w.servers {
			require.Equal(t, "new", w.value(i))
			require.EqualValues(t, lease, w.leaseOf(i))
		}
	})
}

// lockedBy reports whether a request locks slots, and whether it holds the
// lease with them.
func lockedBy(req *pb.TxnRequest) (locks, holds bool) {
	for _, op := range req.Success {
		if nested := op.GetRequestTxn(); nested != nil {
			l, h := lockedBy(nested)
			locks, holds = locks || l, holds || h
		}
		put := op.GetRequestPut()
		switch format.KindOf(put.GetKey()) {
		case format.KindHeld:
			holds = true
		case format.KindSlot:
			_, held, err := format.ParseHolder(put.Value)
			locks = locks || err == nil && held
		}
	}
	return locks, holds
}

// No key is attached to a lease that has ended. The transaction releases its
// locks before it determines its result.
func TestEndedLeaseTakesNoKeys(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.grant(format.LeaseRecord{Grant: 1, TTL: 60, Dead: true})
		w.unstamped = rpctypes.ErrGRPCLeaseNotFound
		_, err := w.start().Run(t.Context(), w.leased("never", false))
		require.ErrorIs(t, err, rpctypes.ErrGRPCLeaseNotFound)
		require.Empty(t, w.locks())
		require.Equal(t, []int{0, 0}, w.holders())
		require.Empty(t, w.value(0))
		require.Zero(t, w.stamps.count("released"), "it has taken no stamp")
	})
}
