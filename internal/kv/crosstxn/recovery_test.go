package crosstxn

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// enough is longer than a resolver waits in these tests.
const enough = 5 * time.Second

func TestADecisionIsRolledForward(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		_, err := w.start().locked(w.plan("new"), 0, 1).decideNow(t)
		require.NoError(t, err)
		require.Equal(t, []string{"new", ""}, []string{w.value(0), w.value(1)}, "the primary's part is applied with the decision")
		require.Len(t, w.decisions(), 1)

		p := w.start()
		p.resolve()
		time.Sleep(enough)
		synctest.Wait()
		require.Equal(t, []string{"new", "new"}, []string{w.value(0), w.value(1)})
		require.Empty(t, w.decisions(), "a decision that is done is removed")
		require.Empty(t, w.locks())
		require.EqualValues(t, 1, p.rolled.Load())
		require.Zero(t, p.aborted.Load())
		require.Zero(t, w.stamps.count("taken"))
	})
}

// countingView counts the copies of all locks.
type countingView struct {
	lockView
	copies atomic.Int64
}

func (v *countingView) Locks() []mergedlog.Lock {
	v.copies.Add(1)
	return v.lockView.Locks()
}

// On slow disks, hundreds of transactions are overdue at once. If each copied all locks,
// the streams would starve, and more transactions would seem overdue.
func TestResolvingATransactionCopiesNoOtherLocks(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		writer := w.start().locked(w.plan("never"), 0, 1)
		require.Len(t, w.locks(), 2)
		p := w.start()
		view := &countingView{lockView: p.resolver.view}
		p.resolver.view = view
		p.resolver.finish(writer.holder)
		time.Sleep(enough)
		require.Empty(t, w.locks())
		require.Zero(t, view.copies.Load())
	})
}

func TestTransactionsAreAbortedBeforeTheirLocksAreBroken(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		writer := w.start().locked(w.plan("never"), 0, 1)
		w.forget()
		p := w.start()
		p.resolve()
		time.Sleep(enough)
		synctest.Wait()
		require.Empty(t, w.locks())
		var order []int
		for _, req := range w.tried() {
			order = append(order, req.member)
		}
		require.Equal(t, 0, order[0], "an abort record on the primary keeps it from being decided")
		require.ElementsMatch(t, []int{0, 0, 1}, order)
		require.EqualValues(t, 2, p.aborted.Load(), "one for each member")
		require.Zero(t, p.rolled.Load())

		_, err := writer.decideNow(t)
		require.ErrorIs(t, err, errRetry, "it cannot be decided any more")
		require.Equal(t, feed.MaxLockTTL, writer.lockTTL, "and asks for more the next time")
		require.Equal(t, []string{"", ""}, []string{w.value(0), w.value(1)})
		require.Zero(t, w.stamps.count("taken"))
	})
}

// A hanging member with a dead writer's locks does not stop the resolver from
// breaking locks on other members, including locks that appear later.
func TestAMemberThatHangsKeepsOnlyItsOwnLocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTxnHarness(t, "a", "b", "c")
		dead := w.start().locked(w.plan("dead"), 0, 1)
		p := w.start()
		p.cfg.Members[1].KV = w.servers[1].Client(func(ctx context.Context, _ proto.Message, _ func() (proto.Message, error)) (proto.Message, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		})
		p.resolve()
		time.Sleep(enough)
		require.Equal(t, []int{1}, w.locks())
		require.NoError(t, dead.lockParticipant(t.Context(), w.feed, 2))
		time.Sleep(p.cfg.Timeout + enough)
		require.Equal(t, []int{1}, w.locks())
	})
}

// A writer that pins the primary leaves no locks there.
func TestLocksAreBrokenWithoutLocksOnThePrimary(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.start().locked(w.plan("never"), 1)
		w.forget()
		p := w.start()
		p.resolve()
		time.Sleep(enough)
		synctest.Wait()
		require.Empty(t, w.locks())
		require.Len(t, w.tried(), 2)
		require.Equal(t, []int{0, 1}, []int{w.tried()[0].member, w.tried()[1].member})
		require.EqualValues(t, 1, p.aborted.Load())
	})
}

// The writer may be alive, and decide after the resolver checks for a decision
// but before it breaks the locks.
func TestADecisionThatComesBetweenIsFound(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		writer := w.start().locked(w.plan("new"), 0, 1)
		p := w.start()
		var once sync.Once
		w.setFault(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			once.Do(func() {
				w.setFault(nil)
				_, err := writer.decideNow(t)
				require.NoError(t, err)
			})
			return do()
		})
		require.NoError(t, p.resolver.resolve(t.Context(), writer.holder, p.newTimeout()))
		require.Equal(t, []string{"new", "new"}, []string{w.value(0), w.value(1)})
		require.Empty(t, w.locks())
		require.Empty(t, w.decisions())
		require.Zero(t, p.aborted.Load())
		require.EqualValues(t, 1, p.rolled.Load())
		require.Zero(t, w.stamps.count("abandoned"), "no stamp is taken for locks before")
	})
}

func TestOwnTransactionsAreLeftAlone(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.start()
		x := p.locked(w.plan("slow"), 0, 1)
		p.resolve()
		time.Sleep(time.Minute)
		require.Len(t, w.locks(), 2)
		p.active.Delete(x.holder.ID) // it failed to unlock
		done := time.Now()
		w.forget()
		time.Sleep(enough)
		synctest.Wait()
		require.Empty(t, w.locks())
		require.GreaterOrEqual(t, w.tried()[0].at.Sub(done), feed.MinLockTTL-lockPollInterval, "the TTL starts when the transaction becomes inactive")
	})
}

// An unavailable member is logged once, regardless of the number of attempts
// and writers.
func TestAnOutageOfTheResolverIsLoggedOnce(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.start().locked(w.plan("never"), 0, 1)
		w.forget()
		core, logs := observer.New(zap.InfoLevel)
		p := w.start()
		p.cfg.Logger = zap.New(core)
		w.servers[0].SetDown(true)
		p.resolve()
		time.Sleep(time.Minute)
		require.Len(t, logs.FilterMessageSnippet("could not resolve").All(), 1)
		w.servers[0].SetDown(false)
		time.Sleep(time.Minute)
		synctest.Wait()
		require.Empty(t, w.locks())
		require.Len(t, logs.FilterMessageSnippet("works again").All(), 1)
	})
}

// While a primary is unavailable, the resolver checks the other members for the
// transaction's locks less and less often.
func TestResolversBackOffWhileAPrimaryIsUnavailable(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		w.start().locked(w.plan("never"), 0, 1)
		w.servers[0].SetDown(true)
		var asked atomic.Int64
		w.setRead(func(member, _ int) { asked.Add(int64(member)) })
		w.start().resolve()
		time.Sleep(time.Minute)
		require.Positive(t, asked.Load())
		require.Less(t, asked.Load(), int64(5*60))
		w.servers[0].SetDown(false)
		time.Sleep(enough)
		synctest.Wait()
		require.Empty(t, w.locks())
	})
}

func TestResolversWaitForLockTTLAndGracePeriod(t *testing.T) {
	for name, tc := range map[string]struct{ lockTTL, grace, want time.Duration }{
		"lock TTL": {lockTTL: time.Second, grace: 20 * time.Millisecond, want: time.Second},
		"grace":    {lockTTL: feed.MinLockTTL, grace: 3 * time.Second, want: 3 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			within(t, func(t *testing.T, w *txnHarness) {
				x := w.start().newTwoPhaseTxn(w.plan("never"), false)
				x.lockTTL = tc.lockTTL
				x.begin(w.feed)
				begin := time.Now()
				require.NoError(t, x.lockParticipant(t.Context(), w.feed, 0))
				w.forget()
				w.start(tc.grace).resolve()
				time.Sleep(enough)
				synctest.Wait()
				require.Len(t, w.tried(), 2, "an abort record, and its locks")
				took := w.tried()[0].at.Sub(begin)
				require.Greater(t, took, tc.want)
				require.LessOrEqual(t, took, tc.want+feed.MinLockTTL+2*lockPollInterval)
			})
		})
	}
}

// Several processes find the same locks over a lossy network. Each lock is
// broken once, and each part takes effect once.
func TestSeveralResolversResolveOnce(t *testing.T) {
	for name, decided := range map[string]bool{"undecided": false, "decided": true} {
		t.Run(name, func(t *testing.T) {
			within(t, func(t *testing.T, w *txnHarness) {
				writer := w.start().locked(w.plan("new"), 0, 1)
				if decided {
					_, err := writer.decideNow(t)
					require.NoError(t, err)
				}
				w.setFault(etcdfake.Faults{MaxDelay: 50 * time.Millisecond, LoseRequest: 0.2, LoseReply: 0.2}.Interceptor(t))
				for range 3 {
					w.start().resolve()
				}
				time.Sleep(10 * enough)
				synctest.Wait()
				require.Empty(t, w.locks())
				require.Empty(t, w.decisions())
				for i, s := range w.servers {
					resp, err := s.Client(nil).Range(t.Context(), &pb.RangeRequest{Key: w.keyOn(i)})
					require.NoError(t, err)
					if !decided {
						require.Empty(t, resp.Kvs)
						continue
					}
					require.Len(t, resp.Kvs, 1)
					require.EqualValues(t, 1, resp.Kvs[0].Version)
				}
				require.Zero(t, w.stamps.count("taken"), "every stamp is accounted for")
			})
		})
	}
}

func TestFinishDecided(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		d, err := w.start().locked(w.plan("new"), 0, 1).decideNow(t)
		require.NoError(t, err)
		p := w.start()
		require.NoError(t, p.FinishDecided(t.Context(), w.feed, d.Stamp-1))
		require.Empty(t, w.value(1), "it is above: the streams show all of its parts")
		require.Len(t, w.decisions(), 1)
		require.NoError(t, p.FinishDecided(t.Context(), w.feed, d.Stamp))
		require.Equal(t, "new", w.value(1))
		require.Empty(t, w.decisions())
		require.Empty(t, w.locks())
	})
}

// The resolver cannot repair a lock whose primary is not a member.
func TestLockWithUnknownPrimaryIsRejected(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		err := w.start().resolver.resolve(t.Context(), format.Holder{Primary: 1}, &wire.RetryTimeout{First: time.Second})
		require.ErrorContains(t, err, "no member has the number 1, the members have [7 3]")
	})
}

// abortRecords returns the number of abort records.
func (w *txnHarness) abortRecords() (n int) {
	for _, s := range w.servers {
		for _, k := range s.Keys() {
			if format.KindOf([]byte(k)) == format.KindTxn {
				n++
			}
		}
	}
	return n - len(w.decisions())
}

// A live writer that has sent no decision removes the abort record that another
// process wrote for its transaction.
func TestWriterRemovesAbortRecords(t *testing.T) {
	for name, tt := range map[string]struct {
		give  func(w *txnHarness, x *twoPhaseTxn, others func())
		notes int
	}{
		"its locks were broken": {give: func(_ *txnHarness, x *twoPhaseTxn, others func()) {
			others()
			x.abandon()
		}},
		"it failed to unlock": {give: func(w *txnHarness, x *twoPhaseTxn, others func()) {
			w.servers[1].SetDown(true)
			x.abandon()
			w.servers[1].SetDown(false)
			others()
		}},
		"a lock response was lost": {give: func(w *txnHarness, x *twoPhaseTxn, others func()) {
			x.unlock()
			w.setFault(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				_, _ = do()
				return nil, etcdfake.ErrLost
			})
			require.ErrorIs(w.t, x.lockParticipant(w.t.Context(), w.feed, 1), errUnavailable)
			w.setFault(nil)
			x.abandon()
			others()
		}},
		"a decision may be under way": {notes: 1, give: func(w *txnHarness, x *twoPhaseTxn, others func()) {
			w.setFault(func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
				return nil, etcdfake.ErrLost
			})
			_, err := x.decideNow(w.t)
			require.ErrorIs(w.t, err, commit.ErrUnknown)
			w.setFault(nil)
			x.abandon()
			others()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			within(t, func(t *testing.T, w *txnHarness) {
				p := w.start(enough) // other resolvers act first
				x := p.locked(w.plan("never"), 0, 1)
				p.resolve()
				tt.give(w, x, func() {
					p.resolver.Kick() // as its streams would on seeing locks
					w.start().resolve()
					time.Sleep(enough / 2)
					require.Empty(t, w.locks())
				})
				time.Sleep(enough)
				require.Equal(t, tt.notes, w.abortRecords())
			})
		})
	}
}

// An abort record applies to the epoch of the transaction's locks. No decision
// is made in a later epoch, so the record can then be removed.
func TestADecisionIsOfTheEpochOfItsLocks(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		writer := w.start().locked(w.plan("never"), 0, 1)
		p := w.start()
		require.NoError(t, p.resolver.resolve(t.Context(), writer.holder, p.newTimeout()))
		synctest.Wait()
		notes := func() int {
			decided, err := p.cfg.Members[0].ReadDecided(t.Context())
			require.NoError(t, err)
			return len(decided)
		}
		require.NoError(t, p.FinishDecided(t.Context(), w.feed, 0))
		require.Equal(t, 1, notes(), "it can still be decided")

		slow := w.start().locked(w.plan("never"), 0, 1)
		w.forget()
		for _, s := range w.servers {
			etcdfake.Seed(t, s, format.KeyFence, format.Pair(2, 1))
		}
		w.stamps.late, p.cfg.Clock = 1, inEpoch(2)
		_, err := slow.decideNow(t)
		require.ErrorIs(t, err, errRetry)
		require.Empty(t, w.tried(), "nothing was sent")
		require.NoError(t, p.FinishDecided(t.Context(), w.feed, 0))
		require.Zero(t, notes())
	})
}
