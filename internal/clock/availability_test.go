package clock_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// The holder polls the coordinator often, with a short timeout. A slow
// coordinator counts as available until it stops responding altogether.
func TestSlowCoordinatorStaysAvailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var held holdCounts
		var delay atomic.Int64
		core, logged := observer.New(zap.WarnLevel)
		cfg := w.holder(nil, &held)
		cfg.Logger = zap.New(core)
		cfg.Coordinator = w.coordinator.Client(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			select {
			case <-time.After(time.Duration(delay.Load())):
				return do()
			case <-ctx.Done():
				return nil, status.FromContextError(ctx.Err()).Err()
			}
		})
		c := w.openConfig(cfg)
		takeUntil(t, c, func() bool { return held.acquired.Load() == 1 })
		work := func() { // an idle holder would release the clock
			for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
				_, _, err := c.Take(testContext(t), 1)
				require.NoError(t, err)
			}
		}
		delay.Store(int64(2 * time.Second))
		work()
		require.True(t, c.Available())
		require.Empty(t, logged.All())
		delay.Store(int64(time.Hour))
		work()
		require.False(t, c.Available())
		require.Equal(t, 1, logged.FilterMessageSnippet("does not respond").Len())
		delay.Store(0)
		work()
		require.True(t, c.Available())
	})
}

// A coordinator that is out of space serves reads and rejects writes. That is
// one outage, which ends when there is space, even if no caller writes any
// more. An unavailable member that blocks a rebuild is not an outage of the
// coordinator.
func TestCoordinatorAvailability(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var full atomic.Bool
		core, logged := observer.New(zap.InfoLevel)
		cfg := w.config(nil)
		cfg.Coordinator, cfg.Logger = w.coordinator.Client(rejectWhenFull(&full)), zap.New(core)
		c := w.openConfig(cfg)
		logged.TakeAll()
		write := func() {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			defer cancel()
			go func() { _, _, _ = c.Take(ctx, 1) }()
			for ; ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
				_, _, _ = c.Read(ctx)
			}
			synctest.Wait()
		}
		full.Store(true)
		write()
		require.False(t, c.Available())
		require.Equal(t, 1, logged.Len())
		full.Store(false)
		time.Sleep(time.Second)
		require.True(t, c.Available())
		require.Equal(t, 2, logged.Len())

		w.coordinator.Wipe()
		w.members[1].SetDown(true)
		write()
		require.True(t, c.Available())
		require.Equal(t, 3, logged.Len())

		w.coordinator.SetDown(true)
		write()
		require.False(t, c.Available())
		w.coordinator.SetDown(false)
		write()
		require.True(t, c.Available())
		require.Equal(t, 5, logged.Len())
	})
}

// A coordinator that rejected all requests, as it does when its user loses a
// role, becomes available once it accepts them, even if the holder only writes.
func TestCoordinatorRecoversFromPermissionError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var held holdCounts
		var denied atomic.Bool
		cfg := w.holder(nil, &held)
		cfg.Coordinator = w.coordinator.Client(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if denied.Load() {
				return nil, rpctypes.ErrGRPCPermissionDenied
			}
			return do()
		})
		c := w.openConfig(cfg)
		takeUntil(t, c, func() bool { return held.acquired.Load() == 1 })
		denied.Store(true)
		takeUntil(t, c, func() bool { return !c.Available() })
		denied.Store(false)
		end := time.Now().Add(time.Second)
		takeUntil(t, c, func() bool { return c.Available() || time.Now().After(end) })
		require.True(t, c.Available())
	})
}
