package watch

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Each key has one unread event, and gets its own watcher. The watchers arrive one by one,
// and so do the results of their replays.
func TestWatchersOfManyKeysDoNotEachScanTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const chunks = 8
		const keys = chunks * chunkEvents
		f := setup(t, Options{})
		f.src.set(func(f *fakeSource) { f.isUnread = func(*mergedlog.Event) bool { return true } })
		for i := range keys {
			f.src.commit(put(fmt.Sprint("k", i), "v"))
		}
		c := f.open()
		go func() {
			for i := range keys {
				time.Sleep(20 * time.Microsecond)
				req := &pb.WatchCreateRequest{WatchId: int64(i + 1), Key: fmt.Append(nil, "k", i), StartRevision: 2}
				_ = c.cs.Send(createReq(req)) // recv reports a broken stream
			}
		}()
		for received := 0; received < keys; {
			if r := c.recv(); !r.Created {
				require.Equal(t, []string{fmt.Sprintf("PUT k%d=v", r.WatchId-1)}, show(r))
				received++
			}
		}
		require.Equal(t, keys, f.src.count(func(f *fakeSource) int { return f.replays }))
		require.LessOrEqual(t, f.src.count(func(f *fakeSource) int { return int(f.replayed) }), keys*chunkEvents)
		require.Less(t, f.src.count(func(f *fakeSource) int { return f.sinceCalls }), keys/4, "alone, each would read %d chunks", chunks)
	})
}

// The unread events of one chunk take one read of the log, however many watchers need them.
func TestOneChunkSetsAsideAllItsWatchers(t *testing.T) {
	const keys = 100
	f := setup(t, Options{})
	f.src.set(func(f *fakeSource) { f.isUnread = func(*mergedlog.Event) bool { return true } })
	s := f.hub.newStream(t.Context(), nil)
	for i := range keys {
		f.src.commit(put(fmt.Sprint("k", i), "v"))
		s.behind.add(newWatcher(s, int64(i), &pb.WatchCreateRequest{Key: fmt.Append(nil, "k", i)}), 2)
	}
	_, err := s.catchUp(noLimit)
	require.NoError(t, err)
	require.Equal(t, keys, s.replays.waiting())
}

func TestFilteredEventsNeedNoReplay(t *testing.T) {
	f := setup(t, Options{})
	f.src.set(func(f *fakeSource) { f.isUnread = func(ev *mergedlog.Event) bool { return len(ev.Kv.Value) > 0 } })
	f.src.commit(put("k", "v"))
	f.src.commit(del("k"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 2, Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}})
	require.Equal(t, []string{"DELETE k"}, c.events(1))
	c.progress()
	f.src.commit(put("k", "v"))
	f.src.commit(del("k"))
	require.Equal(t, []string{"DELETE k"}, c.events(1))
	require.Zero(t, f.src.count(func(f *fakeSource) int { return f.replays }))
}

func TestChunksWithoutPausesDoNotDelayLaterWatchers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		behind := behindWatchers{watchers: []*watcher{{}}}
		for range 100_000 {
			behind.skipped(500)
		}
		require.Equal(t, maxSkipBurst, behind.pause())
	})
}
