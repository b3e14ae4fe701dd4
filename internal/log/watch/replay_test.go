package watch

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// The watchers of a stream that lack the same revisions share one replay,
// whatever their ranges. Each single key gets its own replay, unless the source
// declines; then the keys share one too.
func TestReplaysAreShared(t *testing.T) {
	for _, alone := range []bool{true, false} {
		t.Run(fmt.Sprintf("keys alone: %v", alone), func(t *testing.T) { sharedReplays(t, alone) })
	}
}

func sharedReplays(t *testing.T, alone bool) {
	synctest.Test(t, func(t *testing.T) {
		const watchers, events, keys = 100, 30, 10
		f := setup(t, Options{})
		f.src.noKeys = !alone
		// Reading history takes simulated time, and declining does not. So all keys are declined
		// before a replay ends and starts the next, in whichever order the goroutines run.
		f.src.replay = func(int64) error {
			time.Sleep(time.Millisecond)
			return nil
		}
		c := f.open()
		for i := range watchers {
			req := &pb.WatchCreateRequest{WatchId: int64(i), Key: fmt.Append(nil, "k", i%keys)}
			if i%3 == 0 {
				req.Key, req.RangeEnd = []byte("k"), []byte("l")
			}
			c.watch(req)
		}
		f.src.set(func(f *fakeSource) { f.stalled = true })
		for range events {
			f.src.commit(put("k0", "v"), put("k1", "v"), put("other", "v"))
		}
		f.src.set(func(f *fakeSource) { f.floor = events + 2 })
		f.src.release()
		synctest.Wait()
		got := map[int64]int{}
		want := 0
		for i := range watchers {
			switch {
			case i%3 == 0:
				want += 2 * events
			case i%keys < 2:
				want += events
			}
		}
		for n := 0; n < want; {
			r := c.recv()
			n += len(r.Events)
			got[r.WatchId] += len(r.Events)
		}
		for i := range watchers {
			switch {
			case i%3 == 0:
				require.Equal(t, 2*events, got[int64(i)])
			case i%keys < 2:
				require.Equal(t, events, got[int64(i)])
			default:
				require.Zero(t, got[int64(i)])
			}
		}
		require.EqualValues(t, events+1, c.progress())
		want = 2
		if alone {
			want = 1 + keys
		}
		replays := f.src.count(func(f *fakeSource) int { return f.replays })
		require.Equal(t, want, replays)
	})
}

// A watcher that is slightly behind does not wait for one that is far behind.
func TestShortReplayDoesNotWaitForLongOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const events = 4 * chunkEvents
		f := setup(t, Options{})
		for range events {
			f.src.commit(put("k", "v"))
		}
		release := make(chan struct{})
		f.src.set(func(f *fakeSource) {
			f.floor = events + 2
			f.replay = func(from int64) error {
				if from < events {
					<-release
				}
				return nil
			}
		})
		c := f.open()
		c.watch(&pb.WatchCreateRequest{WatchId: 1, Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: 2})
		c.watch(&pb.WatchCreateRequest{WatchId: 2, Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: events})
		r := c.recv()
		require.EqualValues(t, 2, r.WatchId)
		require.Len(t, r.Events, 2)
		close(release)
		for n := 0; n < events; {
			r := c.recv()
			require.EqualValues(t, 1, r.WatchId)
			n += len(r.Events)
		}
	})
}

// Replays of very different parts of history do not all run at once, and
// progress waits for all of them.
func TestConcurrentReplaysAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const watchers, events = 3 * maxReplays, 8 * 3 * maxReplays * chunkEvents
		f := setup(t, Options{})
		for range events {
			f.src.commit(put("k", ""))
		}
		release := make(chan struct{})
		f.src.set(func(f *fakeSource) {
			f.floor = events + 2
			f.replay = func(int64) error { <-release; return nil }
		})
		c := f.open()
		got := c.background()
		want := 0
		for i := range watchers {
			lacks := int64(events - i*events/watchers)
			want += int(lacks)
			c.send(createReq(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: events + 2 - lacks, WatchId: int64(i + 1)}))
		}
		c.send(progressReq())
		synctest.Wait()
		time.Sleep(time.Second)
		synctest.Wait()
		require.Equal(t, maxReplays, f.src.count(func(f *fakeSource) int { return f.replays }))
		close(release)
		n := 0
		for r := range got {
			if isProgress(r) {
				require.EqualValues(t, events+1, r.Header.Revision)
				break
			}
			n += len(r.Events)
		}
		require.Equal(t, want, n, "progress must come last")
	})
}

// Of the watchers that share a replay, compaction cancels only those that need
// compacted revisions.
func TestCompactionCancelsOnlyAffectedWatchers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{})
		for range 9 {
			f.src.commit(put("k", "v"))
		}
		f.src.set(func(f *fakeSource) {
			f.floor = 11
			f.replay = func(from int64) error {
				if from == 2 {
					f.set(func(f *fakeSource) { f.compacted = 5 })
				}
				return nil
			}
		})
		c := f.open()
		c.watch(&pb.WatchCreateRequest{WatchId: 1, Key: []byte("k"), StartRevision: 2})
		c.watch(&pb.WatchCreateRequest{WatchId: 2, Key: []byte("k"), StartRevision: 5})
		got, ended := 0, false
		for got < 6 || !ended {
			r := c.recv()
			if r.Canceled {
				require.EqualValues(t, 1, r.WatchId)
				require.EqualValues(t, 5, r.CompactRevision)
				ended = true
			} else if r.WatchId == 2 {
				got += len(r.Events)
			}
		}
		require.EqualValues(t, 10, c.progress())
	})
}

// If the source retains events until the hub no longer needs them, existing
// watchers never replay history, however slow their clients are. The hub
// notifies the source when a watcher advances or goes away.
func TestRetainedEventsAvoidReplays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const events = 500
		f := setup(t, Options{QueueBytes: 4 << 10})
		slow, gone, fast := f.open(), f.open(), f.open()
		for _, c := range []*client{slow, gone, fast} {
			for i := range 5 {
				c.watch(&pb.WatchCreateRequest{WatchId: int64(i), Key: []byte("k"), RangeEnd: []byte("l")})
			}
		}
		evict := func() { f.src.set(func(f *fakeSource) { f.floor = min(f.needed, f.closed+1) }) }
		needed := func() int64 { return int64(f.src.count(func(f *fakeSource) int { return int(f.needed) })) }
		for range events {
			f.src.commit(put("k", strings.Repeat("v", 100)))
			require.Len(t, fast.events(5), 5)
			synctest.Wait()
			evict()
		}
		require.Less(t, needed(), int64(events), "stalled watchers still need events")
		at := needed()
		gone.cancel()
		for n := 0; n < 5*events; {
			n += len(slow.recv().Events)
			synctest.Wait()
			require.GreaterOrEqual(t, needed(), at)
			at = needed()
			evict()
		}
		synctest.Wait()
		require.EqualValues(t, events+2, needed(), "all watchers have caught up")
		require.Zero(t, f.src.count(func(f *fakeSource) int { return f.replays }))
		f.hub.mu.Lock()
		defer f.hub.mu.Unlock()
		require.Empty(t, f.hub.behind)
	})
}
