package watch

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// watchEachKey puts n keys, which the log knows only as unread events. It then watches each
// key from the first revision, and returns when every watcher has its event.
func watchEachKey(t testing.TB, n int) *fakeSource {
	f := setup(t, Options{})
	f.src.set(func(f *fakeSource) { f.isUnread = func(*mergedlog.Event) bool { return true } })
	for i := range n {
		f.src.commit(put(fmt.Sprint("k", i), "v"))
	}
	c := f.open()
	go func() {
		for i := range n {
			req := &pb.WatchCreateRequest{WatchId: int64(i + 1), Key: fmt.Append(nil, "k", i), StartRevision: 2}
			_ = c.cs.Send(createReq(req)) // recv reports a broken stream
		}
	}()
	for received := 0; received < n; {
		if r := c.recv(); !r.Created {
			require.Equal(t, []string{fmt.Sprintf("PUT k%d=v", r.WatchId-1)}, show(r))
			received++
		}
	}
	c.cancel()
	return f.src
}

func TestWatchersOfManyKeysDoNotEachReplayTheLog(t *testing.T) {
	const keys = 6 * chunkEvents
	src := watchEachKey(t, keys)
	require.Equal(t, keys, src.count(func(f *fakeSource) int { return f.replays }))
	require.LessOrEqual(t, src.count(func(f *fakeSource) int { return int(f.replayed) }), keys*chunkEvents)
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

// BenchmarkWatchEachKey shows whether the time per watch grows with the number of watches.
func BenchmarkWatchEachKey(b *testing.B) {
	for _, keys := range []int{1000, 10_000, 20_000} {
		b.Run(fmt.Sprint("keys=", keys), func(b *testing.B) {
			for b.Loop() {
				watchEachKey(b, keys)
			}
			b.ReportMetric(float64(b.Elapsed().Microseconds())/float64(b.N*keys), "µs/watch")
		})
	}
}
