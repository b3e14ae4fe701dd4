package clock_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Restoring the coordinator from a snapshot is not supported, but the restored
// clock must not be trusted.
func TestRestoredClockIsDiscarded(t *testing.T) {
	for name, call := range map[string]func(c *clock.Clock) (stamp, epoch int64, err error){
		"Take": func(c *clock.Clock) (int64, int64, error) { return c.Take(testContext(t), 1) },
		"Read": func(c *clock.Clock) (int64, int64, error) {
			now, epoch, err := c.Read(testContext(t))
			return now + 1, epoch, err
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newClockHarness(t, 1)
			var highest atomic.Int64
			core, logged := observer.New(zap.ErrorLevel)
			cfg := w.config(nil)
			cfg.Highest, cfg.Logger = highest.Load, zap.New(core)
			c := w.openConfig(cfg)
			saved := w.coordinator.Save()
			first, epoch, err := c.Take(testContext(t), 100)
			require.NoError(t, err)
			require.True(t, w.commit(0, epoch, first+99))
			highest.Store(first + 99)
			w.coordinator.Restore(saved)

			stamp, epoch, err := call(c)
			require.NoError(t, err)
			require.Equal(t, first+100, stamp)
			require.EqualValues(t, 2, epoch)
			require.Equal(t, 1, logged.Len())
		})
	}
}

func TestRestoredEpochIsDiscarded(t *testing.T) {
	w := newClockHarness(t, 1)
	idle := w.open(nil)
	c := w.open(nil)
	saved := w.coordinator.Save()
	w.coordinator.Wipe()
	_, epoch, err := c.Take(testContext(t), 1)
	require.NoError(t, err)
	require.EqualValues(t, 2, epoch)

	t.Run("by a process that has seen a later epoch", func(t *testing.T) {
		w.coordinator.Restore(saved)
		_, epoch, err := c.Take(testContext(t), 1)
		require.NoError(t, err)
		require.EqualValues(t, 3, epoch)
	})
	t.Run("by a process that syncs with the members", func(t *testing.T) {
		w.coordinator.Restore(saved)
		_, epoch, err := idle.Take(testContext(t), 1)
		require.NoError(t, err)
		require.EqualValues(t, 1, epoch)
		epoch, err = idle.Sync(testContext(t))
		require.NoError(t, err)
		require.EqualValues(t, 4, epoch)
	})
	t.Run("by a new process", func(t *testing.T) {
		w.coordinator.Restore(saved)
		require.EqualValues(t, 5, w.open(nil).Epoch())
	})
}

// A snapshot taken during a rebuild contains a stale claim.
func TestRestoredClaimIsDiscarded(t *testing.T) {
	w := newClockHarness(t, 1)
	var before []etcdfake.Snapshot // one for each write to any cluster
	w.open(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if etcdfake.Writes(req) {
			before = append(before, w.coordinator.Save())
		}
		return do()
	}).Close() // it keeps writing after Open returns
	c := w.open(nil)
	for range 2 {
		w.coordinator.Wipe()
		_, _, err := c.Take(testContext(t), 1)
		require.NoError(t, err)
	}
	require.EqualValues(t, 3, c.Epoch())
	for i, saved := range before {
		w.coordinator.Restore(saved)
		_, epoch, err := c.Take(testContext(t), 1)
		require.NoError(t, err)
		require.EqualValues(t, 4+i, epoch)
	}
}

func TestDamagedClockIsDiscarded(t *testing.T) {
	w := newClockHarness(t, 1)
	c := w.open(nil)
	take := func(ctx context.Context) (int64, int64, error) { return c.Take(ctx, 1) }
	want := int64(2)
	for _, lost := range []string{"clock/hand", "clock/w_00"} {
		for _, call := range []func(context.Context) (int64, int64, error){c.Read, take} {
			resp, err := w.coordinator.Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte(clock.Prefix + lost)})
			require.NoError(t, err)
			require.EqualValues(t, 1, resp.Deleted)
			_, epoch, err := call(testContext(t))
			require.NoError(t, err)
			require.Equal(t, want, epoch)
			want++
		}
	}
}

// Config.Restore runs after the members have left the old epoch and before the
// new one is visible. Its writes apply only to the incarnation of the
// coordinator that it was called for.
func TestRestoreComesBeforeTheClock(t *testing.T) {
	w := newClockHarness(t, 2)
	coordinator := w.coordinator.Client(nil)
	key := clock.Prefix + "restored"
	restores := 0
	wipe := false
	cfg := w.config(nil)
	cfg.Restore = func(ctx context.Context, incarnation []*pb.Compare) error {
		restores++
		for i := range w.members {
			resp, err := w.members[i].Client(nil).Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyFence)})
			require.NoError(t, err)
			epoch, _, err := format.ParsePair(resp.Kvs[0].Value)
			require.NoError(t, err)
			require.NotZero(t, epoch)
		}
		present, err := clock.Inspect(ctx, coordinator, 0)
		require.NoError(t, err)
		require.NotZero(t, present.Cluster)
		resp, err := coordinator.Range(ctx, &pb.RangeRequest{Key: []byte(clock.Prefix + "clock/epoch")})
		require.NoError(t, err)
		require.Empty(t, resp.Kvs, "there is a clock already")
		if wipe {
			wipe = false
			w.coordinator.Wipe()
		}
		put := kvtest.Put(key, "")
		txn, err := coordinator.Txn(ctx, &pb.TxnRequest{Compare: incarnation, Success: []*pb.RequestOp{put}})
		require.NoError(t, err)
		if !txn.Succeeded {
			return fmt.Errorf("another incarnation")
		}
		return nil
	}
	c := w.openConfig(cfg)
	require.Equal(t, 1, restores)
	epoch, holds := c.EpochGuard()
	require.EqualValues(t, 1, epoch)
	wipe = true
	w.coordinator.Wipe()
	_, after, err := c.Read(testContext(t))
	require.NoError(t, err)
	require.Greater(t, after, epoch)
	require.Equal(t, 3, restores, "the first call was for an earlier incarnation")
	resp, err := coordinator.Range(t.Context(), &pb.RangeRequest{Key: []byte(key)})
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
	txn, err := coordinator.Txn(t.Context(), &pb.TxnRequest{Compare: holds})
	require.NoError(t, err)
	require.False(t, txn.Succeeded, "the epoch has ended")
	_, holds = c.EpochGuard()
	txn, err = coordinator.Txn(t.Context(), &pb.TxnRequest{Compare: holds})
	require.NoError(t, err)
	require.True(t, txn.Succeeded)
}

// If two processes rebuild concurrently, the slower one must not restore state
// that may have been deleted since the faster one created the clock.
func TestALateRestoreChangesNothing(t *testing.T) {
	w := newClockHarness(t, 2)
	coordinator := w.coordinator.Client(nil)
	key := clock.Prefix + "restored"
	late, begun, proceed := errors.New("too late"), make(chan struct{}), make(chan struct{})
	cfg := w.config(nil)
	cfg.Restore = func(ctx context.Context, incarnation []*pb.Compare) error {
		close(begun) // runs once: the clock exists afterwards
		<-proceed
		put := kvtest.Put(key, "")
		txn, err := coordinator.Txn(ctx, &pb.TxnRequest{Compare: incarnation, Success: []*pb.RequestOp{put}})
		if err == nil && !txn.Succeeded {
			err = late
		}
		return err
	}
	slow := clock.New(cfg)
	t.Cleanup(slow.Close)
	opened := make(chan error, 1)
	go func() { opened <- slow.Open(testContext(t)) }()
	<-begun
	fast := w.open(nil)
	close(proceed)
	require.NoError(t, <-opened)
	require.NotContains(t, w.coordinator.Keys(), key)
	require.Equal(t, fast.Epoch(), slow.Epoch())
}

func TestDetectRestore(t *testing.T) {
	for _, holds := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := newClockHarness(t, 1)
			var held holdCounts
			c := w.openConfig(w.holder(nil, &held))
			saved := w.coordinator.Save()
			takeUntil(t, c, func() bool { return !holds || held.acquired.Load() > 0 })
			_, _, err := c.Take(testContext(t), 1)
			require.NoError(t, err)
			require.NoError(t, c.DetectRestore(testContext(t)))
			require.EqualValues(t, 1, c.Epoch())

			w.coordinator.Restore(saved)
			require.NoError(t, c.DetectRestore(testContext(t)))
			require.EqualValues(t, 2, c.Epoch(), "held: %t", holds)
		})
	}
}

func TestDiscardRestored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 1)
		var held holdCounts
		core, logged := observer.New(zap.ErrorLevel)
		restores := 0
		cfg := w.holder(nil, &held)
		cfg.Logger = zap.New(core)
		cfg.Restore = func(context.Context, []*pb.Compare) error {
			restores++
			return nil
		}
		c := w.openConfig(cfg)
		takeUntil(t, c, func() bool { return held.acquired.Load() > 0 })
		for range 2 { // The second call comes too late.
			require.NoError(t, c.DiscardRestored(testContext(t), 1, "a lease is missing"))
			require.EqualValues(t, 2, c.Epoch())
			require.Equal(t, 2, restores)
			require.Equal(t, 1, logged.FilterMessageSnippet("a lease is missing; was it restored").Len())
		}
	})
}
