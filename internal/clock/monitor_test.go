package clock_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// cleanupTime is how long processes may take to clean up after a dead one.
const cleanupTime = 6 * time.Second

// Idle processes perform the repairs that need every member, so that a member
// can fail afterwards without blocking the clock.
func TestIdleProcessesRepairTheClock(t *testing.T) {
	for name, damage := range map[string]func(t *testing.T, w *clockHarness){
		"the holder died":           func(t *testing.T, w *clockHarness) { w.leaveDeadHolder(t) },
		"the coordinator was wiped": func(_ *testing.T, w *clockHarness) { w.coordinator.Wipe() },
		"a process died while revoking a hold": func(t *testing.T, w *clockHarness) {
			w.leaveDeadHolder(t)
			var dead atomic.Bool
			c := w.open(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if putsRecord(req, "epoch") {
					dead.Store(true)
				}
				return dropWhile(&dead)(ctx, req, do)
			})
			ctx, cancel := context.WithTimeout(t.Context(), 600*time.Millisecond)
			defer cancel()
			_, _, _ = c.Take(ctx, 1) // it fails unless another process finishes the rebuild in time
			require.True(t, dead.Load())
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newClockHarness(t, 2)
				var h holdCounts
				idle := []*clock.Clock{w.openConfig(w.holder(nil, &h)), w.openConfig(w.holder(nil, &h))}
				damage(t, w)
				time.Sleep(cleanupTime)
				w.members[1].SetDown(true)
				for _, c := range append(idle, w.open(nil)) {
					_, epoch, err := c.Take(testContext(t), 1)
					require.NoError(t, err)
					require.EqualValues(t, 2, epoch)
				}
			})
		})
	}
}

// withoutHeartbeats makes a holder look like one of an earlier release.
func withoutHeartbeats(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
	if putsRecord(req, "hand") && req.(*pb.TxnRequest).Success[0].GetRequestPut().IgnoreValue {
		return nil, etcdfake.ErrLost
	}
	return do()
}

// Processes that only read leave the clock with a live holder. A holder that
// neither writes nor sends heartbeats is asked to release it, and the epoch
// continues.
func TestMonitorsLeaveALiveHolderAlone(t *testing.T) {
	for name, tt := range map[string]struct {
		via           etcdfake.Interceptor
		writes, keeps bool
	}{
		"it only reads":                    {keeps: true},
		"it writes without heartbeats":     {via: withoutHeartbeats, writes: true, keeps: true},
		"it only reads without heartbeats": {via: withoutHeartbeats},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newClockHarness(t, 2)
				var a, b holdCounts
				holder, reader := w.openConfig(w.holder(tt.via, &a)), w.openConfig(w.holder(nil, &b))
				takeUntil(t, holder, func() bool { return a.acquired.Load() == 1 })
				for range 60 {
					if tt.writes {
						stamp, epoch, err := holder.Take(testContext(t), 1)
						require.NoError(t, err)
						require.True(t, w.commit(0, epoch, stamp))
					}
					for _, c := range []*clock.Clock{holder, reader} {
						_, epoch, err := c.Read(testContext(t))
						require.NoError(t, err)
						require.EqualValues(t, 1, epoch)
					}
					time.Sleep(time.Second)
				}
				require.Equal(t, tt.keeps, a.released.Load() == 0)
			})
		})
	}
}

// An outage of the coordinator does not count as silence of the holder.
func TestCoordinatorOutageDoesNotDisturbTheHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		holder := w.openConfig(w.holder(nil, &a))
		w.openConfig(w.holder(nil, new(holdCounts)))
		takeUntil(t, holder, func() bool { return a.acquired.Load() == 1 })
		for second := range 40 {
			w.coordinator.SetDown(5 <= second && second < 30)
			_, _, err := holder.Read(testContext(t))
			require.NoError(t, err)
			time.Sleep(time.Second)
		}
		require.Zero(t, a.released.Load())
	})
}
