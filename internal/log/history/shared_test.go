package history

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// countedWatches is a member whose watches take a moment to begin, like etcd's.
type countedWatches struct {
	Member
	begun, open, received atomic.Int64
}

func (c *countedWatches) Watch(ctx context.Context, from int64, prevKV bool, fn func(mergedlog.MemberRevision) (bool, error)) error {
	c.begun.Add(1)
	c.open.Add(1)
	defer c.open.Add(-1)
	time.Sleep(100 * time.Millisecond)
	return c.Member.Watch(ctx, from, prevKV, func(r mergedlog.MemberRevision) (bool, error) {
		c.received.Add(1)
		return fn(r)
	})
}

const (
	sharedStamps = 400 // of the history in onSharedHistory, from 2 on
	sharedPage   = 8 << 10
)

// onSharedHistory runs a test on one member whose history fills many pages.
func onSharedHistory(t *testing.T, test func(t *testing.T, h *History, watches *countedWatches)) {
	synctest.Test(t, func(t *testing.T) {
		h := directed(t, 1, func(*historyModel) {}, puts(sharedStamps/2)).h
		h.pageBytes = sharedPage
		watches := &countedWatches{Member: h.members[0].Member}
		h.members[0].Member = watches
		test(t, h, watches)
		require.Zero(t, watches.open.Load())
		require.Empty(t, h.members[0].watches.all)
	})
}

// replayFrom checks that a replay gets each stamp from a given one on once. It calls
// pause after each.
func replayFrom(t *testing.T, h *History, from int64, pause func(stamp int64)) {
	next := from
	assert.NoError(t, h.Replay(t.Context(), everything, from, sharedStamps+1, func(evs []*mergedlog.Event) error {
		assert.Len(t, evs, 1)
		assert.Equal(t, next, evs[0].Rev)
		pause(next)
		next++
		return nil
	}))
	assert.EqualValues(t, sharedStamps+2, next)
}

func TestReplayKeepsItsWatch(t *testing.T) {
	onSharedHistory(t, func(t *testing.T, h *History, watches *countedWatches) {
		replayFrom(t, h, 2, func(int64) { time.Sleep(time.Millisecond) })
		require.EqualValues(t, 1, watches.begun.Load())
	})
}

// A consumer that is slow but never stops must not make the member hold its history.
func TestSlowReplayKeepsNoWatchForLong(t *testing.T) {
	onSharedHistory(t, func(t *testing.T, h *History, watches *countedWatches) {
		const pause = maxIdle / 100
		replayFrom(t, h, 2, func(int64) { time.Sleep(pause) })
		require.InDelta(t, sharedStamps/100, watches.begun.Load(), 1)
	})
}

func TestConcurrentReplaysShareAWatch(t *testing.T) {
	onSharedHistory(t, func(t *testing.T, h *History, watches *countedWatches) {
		h.pageBytes = pageBytes
		var replays sync.WaitGroup
		for i := range int64(100) {
			replays.Go(func() { replayFrom(t, h, 2+i, func(int64) {}) })
			synctest.Wait()
		}
		replays.Wait()
		require.EqualValues(t, 1, watches.begun.Load())
	})
}

// Replays of any speed get their own events, and none waits for a slower one.
func TestSlowReplayLeavesASharedWatch(t *testing.T) {
	onSharedHistory(t, func(t *testing.T, h *History, _ *countedWatches) {
		var replays sync.WaitGroup
		for i := range int64(20) {
			replays.Go(func() {
				began, pause := time.Now(), time.Duration(i%4)*time.Second
				replayFrom(t, h, 2+7*i, func(int64) { time.Sleep(pause) })
				if pause == 0 {
					assert.Less(t, time.Since(began), time.Minute)
				}
			})
		}
		replays.Wait()
	})
}

// The watch outlives the replay that opened it.
func TestCanceledReplayLeavesASharedWatch(t *testing.T) {
	onSharedHistory(t, func(t *testing.T, h *History, watches *countedWatches) {
		ctx, cancel := context.WithCancel(t.Context())
		var replays sync.WaitGroup
		replays.Go(func() {
			assert.ErrorIs(t, h.Replay(ctx, everything, 2, sharedStamps, func([]*mergedlog.Event) error { return nil }), context.Canceled)
		})
		synctest.Wait()
		replays.Go(func() { replayFrom(t, h, 2, func(int64) {}) })
		synctest.Wait()
		cancel()
		replays.Wait()
		require.EqualValues(t, 1, watches.begun.Load())
	})
}

// A compaction that ends a shared watch does not concern a replay that begins above it.
func TestSharedWatchFailsOnlyThoseWhoNeedItsRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := directed(t, 1, func(*historyModel) {}, puts(sharedStamps/2))
		p.h.members[0].Member = &countedWatches{Member: p.h.members[0].Member}
		var replays sync.WaitGroup
		replays.Go(func() {
			err := p.h.Replay(t.Context(), everything, 2, sharedStamps, func([]*mergedlog.Event) error { return nil })
			assert.ErrorAs(t, err, new(*CompactedError))
		})
		synctest.Wait()
		replays.Go(func() { replayFrom(t, p.h, 100, func(int64) {}) })
		synctest.Wait()
		p.mu.Lock()
		p.compact(compaction{rev: 50})
		p.mu.Unlock()
		replays.Wait()
	})
}

// While its consumer does not return, a replay receives nothing more, holds about two
// pages, and soon closes its watch.
func TestStalledReplayHoldsLittle(t *testing.T) {
	onSharedHistory(t, func(t *testing.T, h *History, watches *countedWatches) {
		replayFrom(t, h, 2, func(stamp int64) {
			if stamp != sharedStamps/2 {
				return
			}
			received := watches.received.Load()
			time.Sleep(maxIdle + time.Second)
			synctest.Wait()
			require.Equal(t, received, watches.received.Load())
			require.Zero(t, watches.open.Load())
			window := h.members[0].watches.all[0].window
			var bytes int64
			for _, r := range window {
				bytes += r.bytes
			}
			require.LessOrEqual(t, bytes, int64(sharedPage))
		})
		require.EqualValues(t, 2, watches.begun.Load())
	})
}
