package lease

import (
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// There are more leases than timers can be started within the shortest TTL.
// Here a timer expires once a fixed number of others have started. All
// sentinels must still be written.
func TestRestoreOutlivesTimers(t *testing.T) {
	const leases, lifetime = 10 * restoreBatchSize, 2 * restoreBatchSize
	w := newLeaseHarness(t, 2)
	for id := range int64(leases) {
		for _, m := range w.members {
			etcdfake.Seed(t, m, format.LeaseKey(id), liveRecord(1000+id, 60).Encode())
		}
	}
	var started atomic.Int64
	order := make([]atomic.Int64, 100*leases)
	w.timers.granted = func(g int64) {
		n := started.Add(1)
		order[n].Store(g)
		if n > lifetime {
			if old := order[n-lifetime].Load(); w.coordinator.Get(string(sentinelKey(old-1000))) == nil {
				w.timers.expire(old)
			}
		}
	}
	require.NoError(t, w.open(nil).Restore(t.Context(), nil))
	require.Equal(t, leases, w.sentinels())
	require.EqualValues(t, leases, started.Load())
}

// A timer that expires before its sentinel is written does not fail the
// restore.
func TestRestoreStartsTimersAgain(t *testing.T) {
	w := newLeaseHarness(t, 2)
	for id := range int64(3) {
		etcdfake.Seed(t, w.members[id%2], format.LeaseKey(id), liveRecord(1000+id, 60).Encode())
	}
	var ended atomic.Int64
	w.timers.granted = func(g int64) {
		if ended.Add(1) <= 2 {
			w.timers.expire(g)
		}
	}
	require.NoError(t, w.open(nil).Restore(t.Context(), nil))
	require.Equal(t, 3, w.sentinels())
}

// No sentinel is written if the incarnation guard fails.
func TestRestoreIsGuarded(t *testing.T) {
	w := newLeaseHarness(t, 1)
	etcdfake.Seed(t, w.members[0], format.LeaseKey(7), liveRecord(1000, 60).Encode())
	require.ErrorIs(t, w.open(nil).Restore(t.Context(), []*pb.Compare{request.Absent([]byte(epochKey), nil)}), errEpoch)
	require.Zero(t, w.sentinels())
}
