package clock_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// cleanupTime is how long processes may take to clean up after a dead one.
const cleanupTime = 2 * time.Second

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

// A holder that does not know of the others, like one of an earlier release, is
// asked for the clock even by an idle process. The epoch continues.
func TestIdleProcessEndsAnotherHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		holder := w.openConfig(w.holder(nil, &a))
		w.openConfig(w.holder(nil, new(holdCounts)))
		takeUntil(t, holder, func() bool { return a.acquired.Load() == 1 })
		began := time.Now()
		takeUntil(t, holder, func() bool { return a.released.Load() == 1 || time.Since(began) > cleanupTime })
		require.EqualValues(t, 1, a.released.Load())
		require.EqualValues(t, 1, holder.Epoch())
	})
}

// A process acquires the clock only while it is alone, and releases it once it is
// not. If it cannot find out, nothing changes.
func TestOnlyALoneProcessHolds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var h holdCounts
		var alone, unknown atomic.Bool
		cfg := w.holder(nil, &h)
		cfg.Alone = func(context.Context) (bool, error) {
			if unknown.Load() {
				return false, etcdfake.ErrLost
			}
			return alone.Load(), nil
		}
		c := w.openConfig(cfg)
		for i, step := range []struct{ alone, unknown, holds bool }{
			{}, {unknown: true}, {alone: true, holds: true}, {unknown: true, holds: true}, {},
		} {
			alone.Store(step.alone)
			unknown.Store(step.unknown)
			began := time.Now()
			takeUntil(t, c, func() bool { return time.Since(began) > 5*time.Second })
			holds, _ := c.Held()
			require.Equal(t, step.holds, holds, "step %d", i)
		}
		require.EqualValues(t, 1, h.acquired.Load())
	})
}

// A holder that cannot reach the coordinator keeps the clock.
func TestCoordinatorOutageDoesNotDisturbTheHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		holder := w.openConfig(w.holder(nil, &a))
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
