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
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// slowBy is less than a holder tolerates without releasing the clock.
const slowBy = 200 * time.Millisecond

// openSlow opens a process whose requests to one member are slow while slow is
// set.
func (w *clockHarness) openSlow(cfg clock.Config, member int, slow *atomic.Bool) *clock.Clock {
	cfg.Members[member].KV = w.members[member].Client(
		func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if slow.Load() && syncutil.Pause(ctx, slowBy) != nil {
				return nil, ctx.Err()
			}
			return do()
		})
	return w.openConfig(cfg)
}

// timedRead reads the clock, and returns its value and the time that this took.
func timedRead(t *testing.T, c *clock.Clock) (int64, time.Duration) {
	began := time.Now()
	now, _, err := c.Read(testContext(t))
	require.NoError(t, err)
	return now, time.Since(began)
}

func TestSlowMemberDoesNotDelayTheHoldersReads(t *testing.T) {
	for member := range 2 {
		synctest.Test(t, func(t *testing.T) {
			w := newClockHarness(t, 2)
			var a holdCounts
			var slow atomic.Bool
			holder := w.openSlow(w.holder(nil, &a), member, &slow)
			last := takeUntil(t, holder, func() bool { return a.acquired.Load() == 1 })
			slow.Store(true)

			now, took := timedRead(t, holder)
			require.Equal(t, last, now)
			require.LessOrEqual(t, took, syncutil.MinStraggle)
			_, took = timedRead(t, holder)
			require.Zero(t, took, "it asks the quick member first")
			require.Zero(t, a.released.Load())
		})
	}
}

// A reader that cannot ask every member gets the clock from its holder.
func TestReaderRequestsTheClockIfAMemberFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		var cut atomic.Bool
		cfg := w.config(nil)
		cfg.Members[1].KV = w.members[1].Client(dropWhile(&cut))
		holder, other := w.openConfig(w.holder(nil, &a)), w.openConfig(cfg)
		last := takeUntil(t, holder, func() bool { return a.acquired.Load() == 1 })
		cut.Store(true)
		now, _ := timedRead(t, other)
		require.Equal(t, last, now)
		synctest.Wait()
		require.EqualValues(t, 1, a.released.Load())
	})
}

// A reader that can ask every member does not depend on getting the clock.
func TestSlowMemberServesReadsOfADeadHoldersClock(t *testing.T) {
	for _, coordinatorDown := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := newClockHarness(t, 2)
			var a, b holdCounts
			var dead, slow atomic.Bool
			holder, other := w.openConfig(w.holder(dropWhile(&dead), &a)), w.openSlow(w.holder(nil, &b), 1, &slow)
			last := takeUntil(t, holder, func() bool { return a.acquired.Load() == 1 })
			require.True(t, w.commit(1, 1, last))
			timedRead(t, other) // It learns of the hold.
			dead.Store(true)
			slow.Store(true)
			w.coordinator.SetDown(coordinatorDown)

			now, took := timedRead(t, other)
			require.Equal(t, last, now)
			require.LessOrEqual(t, took, slowBy)
			require.Zero(t, b.revoked.Load())
		})
	}
}
