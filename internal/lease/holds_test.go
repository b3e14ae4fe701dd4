package lease

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// heldID is the lease that the transactions hold.
const heldID = 7

// hold takes a transaction's hold on member 0, and reports whether the process would
// attach a key under it.
func (w *leaseHarness) hold(l *Lessor, txn string) (attaches bool) {
	etcdfake.Seed(w.t, w.members[0], format.HeldKey(heldID, []byte(txn)), nil)
	require.NoError(w.t, l.Prepare(w.t.Context(), 0, heldID, true))
	_, attaches = l.cache.Confirmed(0, heldID)
	return attaches
}

func (w *leaseHarness) release(txn string) {
	_, err := w.members[0].Client(nil).DeleteRange(w.t.Context(), &pb.DeleteRangeRequest{Key: format.HeldKey(heldID, []byte(txn))})
	require.NoError(w.t, err)
}

// The writer never hears of the lease's end, and its holds overlap.
func TestAReapWaitsOnlyForHoldsThatCanAttach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 1)
		writer := w.open(nil)
		granting(t, writer)(heldID)
		require.True(t, w.hold(writer, "early"))
		rec, _ := writer.cache.Live(heldID)
		w.timers.expire(rec.Grant)
		for range 3 {
			reaper := w.open(nil)
			require.NoError(t, reaper.Load(t.Context(), 0))
			w.follow(reaper)
			reaper.sentinelDeleted(heldID)
		}
		time.Sleep(time.Minute)
		require.Equal(t, rec.Encode(), w.members[0].Get(string(format.LeaseKey(heldID))))
		require.False(t, w.hold(writer, "late"))

		w.attach(0, "k", heldID)
		w.release("early")
		time.Sleep(time.Second)
		require.Nil(t, w.members[0].Get("k"))
		require.Zero(t, w.records(heldID))
	})
}

// A rebuild restores the lease after the rewrite, so a later hold can attach a key.
func TestARewriteCountsOnlyInItsEpoch(t *testing.T) {
	w := newLeaseHarness(t, 1)
	l := w.open(nil)
	granting(t, l)(heldID)
	rec, _ := l.cache.Live(heldID)
	requireHeld := func(epoch int64) {
		_, err := l.markDead(t.Context(), epoch, heldID, []*format.LeaseRecord{&rec})
		require.ErrorIs(t, err, errHeld)
	}
	w.hold(l, "first")
	w.timers.expire(rec.Grant)
	requireHeld(epoch)

	etcdfake.Seed(t, w.members[0], format.KeyFence, format.Pair(epoch+1, 0))
	require.NoError(t, l.Restore(t.Context(), nil))
	requireHeld(epoch + 1) // Nor does a rewrite count while the sentinel exists.
	require.True(t, w.hold(l, "second"))
	w.release("first")
	requireHeld(epoch + 1)
}
