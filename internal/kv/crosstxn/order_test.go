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

// startBesideASlowMember starts a process which has learned that member 1 takes a second to answer.
func (w *txnHarness) startBesideASlowMember() *process {
	p := w.start()
	p.latency = map[int]time.Duration{0: time.Millisecond, 1: time.Second}
	p.locked(w.planOver("never", 1), 0).abandon()
	return p
}

// The second of two transactions waits for the latch of a slow member. It must not hold the latch
// of a quick member meanwhile, which a third transaction needs.
func TestAQueueForASlowMemberHoldsNoLatchOfAQuickOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTxnHarness(t, "a", "b", "c")
		p := w.startBesideASlowMember()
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

// A log that has ended shows no release. The transaction must continue with the next log, and not
// repeat its request for the lock until its time is over.
func TestTheWaitForAQuickMemberEndsWithTheLog(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		p := w.startBesideASlowMember()
		w.start().locked(w.planOver("other", 0), 0)
		_, ended := p.begin(w.plan("never"))
		time.Sleep(p.latency[1] * 3 / 2)
		require.ElementsMatch(t, []int{0, 1}, w.locks(), "it keeps the slow member's lock while it waits")

		w.forget()
		w.hold(1) // An ended log takes no more events.
		w.feed.Log.Fail(mergedlog.ErrOverrun)
		require.ErrorIs(t, <-ended, errRetry)
		require.Len(t, w.tried(), 1, "it only unlocks the slow member")
	})
}
