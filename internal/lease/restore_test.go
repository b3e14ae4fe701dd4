package lease

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// restored returns a process that has restored the sentinels of the leases 0 to
// n-1, whose grants are 1000 higher.
func (w *leaseHarness) restored(n int64) *Lessor {
	for id := range n {
		etcdfake.Seed(w.t, w.members[int(id)%len(w.members)], format.LeaseKey(id), liveRecord(1000+id, 60).Encode())
	}
	l := w.open(nil)
	require.NoError(w.t, l.Restore(w.t.Context(), nil))
	return l
}

func (w *leaseHarness) timerOf(id int64) int64 { return w.coordinator.LeaseOf(string(sentinelKey(id))) }

// Every release reaps a lease that lacks its sentinel once the clock exists. The
// process that has restored them may die, so any other adds the timers.
func TestSentinelsAreRestoredBeforeTimers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const leases = 1500
		w := newLeaseHarness(t, 2)
		w.restored(leases).Close()
		require.Equal(t, leases, w.sentinels())
		require.EqualValues(t, 2+2, w.coordinator.Revision(), "two transactions")
		require.Empty(t, w.timers.ttl)

		w.open(nil).Run()
		time.Sleep(reconcileInterval)
		synctest.Wait()
		for id := range int64(leases) {
			require.Equal(t, 1000+id, w.timerOf(id))
			require.EqualValues(t, 60, w.timers.ttl[1000+id])
		}
	})
}

func TestRequestsRestoreTheTimerOfTheirLease(t *testing.T) {
	w := newLeaseHarness(t, 2)
	l := w.restored(3)
	left, _, _, err := l.TimeToLive(t.Context(), 0, false)
	require.NoError(t, err)
	require.EqualValues(t, 60, left)
	require.EqualValues(t, 1000, w.timerOf(0))

	_, err = w.timers.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 1002, TTL: 60}) // not attached yet
	require.NoError(t, err)
	for _, id := range []int64{1, 2} {
		_, err = l.Revoke(t.Context(), id)
		require.NoError(t, err)
		require.Zero(t, w.records(id))
	}
	require.Equal(t, 1, w.sentinels())
}

// A server that took the record for stored would never write it again.
func TestHolderIsNotRecordedBeforeTheTimerIsRestored(t *testing.T) {
	w := newLeaseHarness(t, 1)
	l := w.restored(1)
	h := Holder{Lease: 0, User: "ann", Grant: 1000, Value: []byte("passed")}
	require.Error(t, l.WriteHolder(t.Context(), h))

	require.NoError(t, l.restoreTimer(t.Context(), 0))
	require.NoError(t, l.WriteHolder(t.Context(), h))
	require.Equal(t, h.Value, w.coordinator.Get(string(h.key())))

	w.timers.expire(h.Grant)
	require.NoError(t, l.WriteHolder(t.Context(), h), "the grant has ended")
	require.Nil(t, w.coordinator.Get(string(h.key())))
}

// A timer that expires before its sentinel is attached does not end the lease.
func TestRestoreStartsTimersAgain(t *testing.T) {
	w := newLeaseHarness(t, 2)
	l := w.restored(3)
	var ended atomic.Int64
	w.timers.granted = func(g int64) {
		if ended.Add(1) <= 2 {
			w.timers.expire(g)
		}
	}
	require.NoError(t, l.restoreTimers(t.Context()))
	for id := range int64(3) {
		require.Equal(t, 1000+id, w.timerOf(id))
	}
}

func TestALateRestoreLeavesNoTimerOfAnEndedLease(t *testing.T) {
	w := newLeaseHarness(t, 1)
	l := w.restored(1)
	w.timers.granted = func(int64) {
		_, err := w.coordinator.Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: sentinelKey(0)})
		require.NoError(t, err)
	}
	require.NoError(t, l.restoreTimer(t.Context(), 0))
	require.Zero(t, w.sentinels())
	require.Empty(t, w.timers.ttl)
}

// No sentinel is written if the incarnation guard fails.
func TestRestoreIsGuarded(t *testing.T) {
	w := newLeaseHarness(t, 1)
	etcdfake.Seed(t, w.members[0], format.LeaseKey(7), liveRecord(1000, 60).Encode())
	require.ErrorIs(t, w.open(nil).Restore(t.Context(), []*pb.Compare{request.Absent([]byte(epochKey), nil)}), errEpoch)
	require.Zero(t, w.sentinels())
}

func TestASlowGrantSurvivesTheLossOfItsTimer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id = 7
		w := newLeaseHarness(t, 1)
		w.timers.renewals.missing = func(timer int64) bool { return timer != w.timerOf(id) }
		members, flaky := flakyMembers(1)
		l := w.open(nil, flaky)
		members[0].hang()
		time.AfterFunc(2*time.Second, func() { // A rebuild restores the sentinel alone.
			key := sentinelKey(id)
			value := w.coordinator.Get(string(key))
			w.timers.expire(w.timerOf(id))
			etcdfake.Seed(t, w.coordinator, key, value)
			members[0].heal()
		})
		_, _, err := l.Grant(t.Context(), id, 10)
		require.NoError(t, err)
		require.NotZero(t, w.timerOf(id))
	})
}
