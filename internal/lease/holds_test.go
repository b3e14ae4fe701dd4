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

// hold takes a transaction's hold on member 0, and reports whether the process would
// attach a key under it.
func (w *leaseHarness) hold(l *Lessor, id int64, txn string) (attaches bool) {
	etcdfake.Seed(w.t, w.members[0], format.HeldKey(id, []byte(txn)), nil)
	require.NoError(w.t, l.Prepare(w.t.Context(), 0, id, true))
	_, attaches = l.cache.Confirmed(0, id)
	return attaches
}

func (w *leaseHarness) release(id int64, txn string) {
	_, err := w.members[0].Client(nil).DeleteRange(w.t.Context(), &pb.DeleteRangeRequest{Key: format.HeldKey(id, []byte(txn))})
	require.NoError(w.t, err)
}

// The writer never hears of the lease's end, and its holds overlap.
func TestAReapWaitsOnlyForHoldsThatCanAttach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id = 7
		w := newLeaseHarness(t, 1)
		writer := w.open(nil)
		granting(t, writer)(id)
		require.True(t, w.hold(writer, id, "early"))
		rec, _ := writer.cache.Live(id)
		w.timers.expire(rec.Grant)
		for range 3 {
			reaper := w.open(nil)
			require.NoError(t, reaper.Load(t.Context(), 0))
			w.follow(reaper)
			reaper.sentinelDeleted(id)
		}
		time.Sleep(time.Minute)
		require.Equal(t, rec.Encode(), w.members[0].Get(string(format.LeaseKey(id))))
		require.False(t, w.hold(writer, id, "late"))

		w.attach(0, "k", id)
		w.release(id, "early")
		time.Sleep(time.Second)
		require.Nil(t, w.members[0].Get("k"))
		require.Zero(t, w.records(id))
	})
}

// A rebuild restores the lease after the rewrite, so a later hold can attach a key.
func TestARewriteCountsOnlyInItsEpoch(t *testing.T) {
	const id = 7
	w := newLeaseHarness(t, 1)
	l := w.open(nil)
	granting(t, l)(id)
	rec, _ := l.cache.Live(id)
	requireHeld := func(epoch int64) {
		_, err := l.markDead(t.Context(), epoch, id, []*format.LeaseRecord{&rec})
		require.ErrorIs(t, err, errHeld)
	}
	w.hold(l, id, "first")
	w.timers.expire(rec.Grant)
	requireHeld(epoch)

	etcdfake.Seed(t, w.members[0], format.KeyFence, format.Pair(epoch+1, 0))
	require.NoError(t, l.Restore(t.Context(), nil))
	requireHeld(epoch + 1) // Nor does a rewrite count while the sentinel exists.
	require.True(t, w.hold(l, id, "second"))
	w.release(id, "first")
	requireHeld(epoch + 1)
}
