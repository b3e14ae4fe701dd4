package crosstxn

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A transaction that reserves a member blocks other writers while it waits for
// locked slots, whose holders may be waiting for an unavailable member. It
// therefore releases the member repeatedly, so that others can write most of
// the time.
func TestAWholeMemberIsNotHeldForLong(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		stuck := w.start().locked(w.plan("stuck"), 0, 1)
		p := w.start()
		responded := make(chan error, 1)
		p.stopper.Spawn(func() {
			_, err := p.Run(t.Context(), translate.NewPlan(&pb.TxnRequest{Success: []*pb.RequestOp{
				request.Delete(&pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}),
				kvtest.Put("z", "written"),
			}}, w.ring))
			responded <- err
		})
		const polls, every = 1000, 20 * time.Millisecond
		held, row, longest := 0, 0, 0
		for range polls {
			time.Sleep(every)
			row++
			if !w.reserved() {
				row = 0
			}
			longest = max(longest, row)
			held += min(row, 1)
		}
		require.NotZero(t, held, "it tries")
		require.LessOrEqual(t, time.Duration(longest)*every, 2*minReserveTime, "on one member, and then perhaps on the next")
		require.Less(t, held, polls/4)

		stuck.unlock()
		synctest.Wait()
		require.NoError(t, <-responded)
		require.Empty(t, w.locks())
	})
}

// Resolvers respect a reservation for its full duration. Otherwise, slow
// transactions would starve one that needs the whole member.
func TestAReservationLastsForItsTime(t *testing.T) {
	within(t, func(t *testing.T, w *txnHarness) {
		slow := w.start().newTwoPhaseTxn(w.plan("slow"), false)
		slow.lockTTL = feed.MaxLockTTL
		slow.begin(w.feed)
		require.NoError(t, slow.lockParticipant(t.Context(), w.feed, 1))
		others := w.start()
		others.resolve()
		_, ended := w.start().begin(w.removal())
		others.resolver.Kick()
		time.Sleep(minReserveTime - 1)
		require.Empty(t, ended)
		slow.abandon()
		require.NoError(t, <-ended)
		require.Zero(t, others.aborted.Load())
	})
}

// reserved reports whether some member is locked as a whole.
func (w *txnHarness) reserved() bool {
	for _, l := range w.feed.Log.Locks() {
		if l.Slot == mergedlog.WholeMember {
			return true
		}
	}
	return false
}
