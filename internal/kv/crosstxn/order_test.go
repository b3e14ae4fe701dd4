package crosstxn

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// startWithASlowMember starts a process which has learned that member 0 or 1 takes a second to answer.
func (w *txnHarness) startWithASlowMember(slow int) *process {
	p := w.start()
	p.latency = map[int]time.Duration{1 - slow: time.Millisecond, slow: time.Second}
	p.locked(w.planOver("never", slow), 0).abandon()
	return p
}

// The second of two transactions waits for the latch of a slow member. It must not hold the latch
// of a quick member meanwhile, which a third transaction needs.
func TestAQueueForASlowMemberHoldsNoLatchOfAQuickOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTxnHarness(t, "a", "b", "c")
		p := w.startWithASlowMember(1)
		var queued sync.WaitGroup
		for range 2 {
			queued.Go(func() {
				_, err := p.runTwoPhase(t.Context(), p.newTwoPhaseTxn(w.planOver("slow", 0, 1), false))
				assert.NoError(t, err)
			})
		}
		synctest.Wait()
		began := time.Now()
		p.revision(w.planOver("quick", 0, 2))
		assert.Less(t, time.Since(began), p.latency[1]/10)
		queued.Wait()
	})
}

// Each of two processes locks the member that it finds slow, and then needs the other's lock.
func TestOnlyTheYoungerOfTwoWaitingTransactionsYields(t *testing.T) {
	for name, olderSlow := range map[string]int{"the older locks a first": 0, "the older locks b first": 1} {
		t.Run(name, func(t *testing.T) {
			within(t, func(t *testing.T, w *txnHarness) {
				older, younger := w.startWithASlowMember(olderSlow), w.startWithASlowMember(1-olderSlow)
				first, firstEnded := older.begin(w.plan("older"))
				time.Sleep(time.Millisecond)
				_, secondEnded := younger.begin(w.plan("younger"))
				require.NoError(t, <-firstEnded)
				require.Empty(t, secondEnded, "the younger waits for the older")
				first.abandon()
				require.ErrorIs(t, <-secondEnded, errRetry)
			})
		})
	}
}

// A transaction that has yielded must not yield again to one that began after its first attempt.
func TestATransactionKeepsItsAge(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		older := w.start().locked(w.plan("older"))
		for range 20 {
			time.Sleep(time.Millisecond)
			younger := w.start().locked(w.plan("younger"))
			time.Sleep(time.Millisecond)
			last := older.holder.ID
			older.begin(w.feed)
			require.NotEqual(t, last, older.holder.ID)
			require.True(t, older.holder.ID.Older(younger.holder.ID))
		}
	})
}

// A log that has ended shows no release. The transaction must continue with the next log, and not
// repeat its request for the lock until its time is over.
func TestTheWaitForAQuickMemberEndsWithTheLog(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.startWithASlowMember(1)
		_, ended := p.begin(w.plan("never"))
		time.Sleep(time.Millisecond)
		w.start().locked(w.planOver("younger", 0), 0)
		time.Sleep(p.latency[1] * 3 / 2)
		require.ElementsMatch(t, []int{0, 1}, w.locks(), "it keeps the slow member's lock while it waits")

		w.forget()
		w.hold(1) // An ended log takes no more events.
		w.feed.Log.Fail(mergedlog.ErrOverrun)
		require.ErrorIs(t, <-ended, errRetry)
		require.Len(t, w.tried(), 1, "it only unlocks the slow member")
	})
}
