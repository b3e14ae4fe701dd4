package clock_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
)

// fullMember makes member 1 reject puts while full is set. It also responds
// later than the other members.
func (w *clockHarness) fullMember(cfg clock.Config, full *atomic.Bool) clock.Config {
	space := rejectWhenFull(full)
	cfg.Members[1].KV = w.members[1].Client(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		time.Sleep(time.Millisecond)
		return space(ctx, req, do)
	})
	return cfg
}

// If the holder died while a member has no space for the next epoch, its hold
// could not be revoked. So the holder releases the clock, and no process
// acquires it.
func TestClockIsReleasedWhenMemberIsFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		var full, cut atomic.Bool
		cfg := w.fullMember(w.holder(nil, &a), &full)
		cfg.Coordinator = w.coordinator.Client(dropWhile(&cut))
		one, two := w.openConfig(cfg), w.openConfig(w.fullMember(w.config(nil), &full))
		takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		full.Store(true)
		end := time.Now().Add(time.Minute)
		last := takeUntil(t, one, func() bool { return time.Now().After(end) })
		require.EqualValues(t, 1, a.acquired.Load())
		require.EqualValues(t, 1, a.released.Load())
		cut.Store(true)
		first, epoch, err := two.Take(testContext(t), 1)
		require.NoError(t, err)
		require.EqualValues(t, 1, epoch)
		require.Equal(t, last+1, first)
	})
}

// A hold is not revoked until every member has space for the next epoch. Reads
// do not need the clock meanwhile, and their success does not end the outage.
func TestHoldIsNotRevokedWhileMemberIsFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		var full, cut atomic.Bool
		cfg := w.holder(nil, &a)
		cfg.Coordinator = w.coordinator.Client(dropWhile(&cut))
		core, logged := observer.New(zap.InfoLevel)
		other := w.fullMember(w.config(nil), &full)
		other.Logger = zap.New(core)
		one, two := w.openConfig(cfg), w.openConfig(other)
		last := takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		require.True(t, w.commit(0, 1, last))
		full.Store(true)
		cut.Store(true)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		taken := make(chan error, 1)
		go func() {
			_, _, err := two.Take(ctx, 1)
			taken <- err
		}()
		for range 40 {
			now, _, err := two.Read(ctx)
			require.NoError(t, err)
			require.Equal(t, last, now)
			time.Sleep(100 * time.Millisecond)
		}
		require.Error(t, <-taken)
		require.Equal(t, 1, logged.FilterMessageSnippet("does not respond").Len())
		require.Zero(t, logged.FilterMessageSnippet("responds again").Len())
		full.Store(false)
		first, epoch, err := two.Take(testContext(t), 1)
		require.NoError(t, err)
		require.EqualValues(t, 2, epoch)
		require.Greater(t, first, last)
		require.Equal(t, 1, logged.FilterMessageSnippet("responds again").Len())
	})
}
