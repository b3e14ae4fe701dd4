package watch

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A watch from now gets exactly the events above the revision of its creation
// response, even if acknowledged writes are not closed yet.
func TestWatchFromNowBeginsAboveItsHeader(t *testing.T) {
	f := setup(t, Options{})
	f.src.set(func(f *fakeSource) { f.stalled = true })
	c := f.open()
	f.src.commit(put("k", "2"))
	f.src.set(func(f *fakeSource) { f.returned = f.highest })
	now := c.watch(&pb.WatchCreateRequest{Key: []byte("k"), WatchId: 1})
	require.EqualValues(t, 2, now.Header.Revision)
	f.src.commit(put("k", "3"))
	past := c.watch(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 2, WatchId: 2})
	require.EqualValues(t, 2, past.Header.Revision, "want the returned revision")
	future := c.watch(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 99, WatchId: 3})
	require.EqualValues(t, 2, future.Header.Revision)
	f.src.release()
	got := map[int64][]string{}
	for len(got[1]) < 1 || len(got[2]) < 2 {
		r := c.recv()
		got[r.WatchId] = append(got[r.WatchId], show(r)...)
	}
	require.Equal(t, map[int64][]string{1: {"PUT k=3"}, 2: {"PUT k=2", "PUT k=3"}}, got)
}

// Another process has compacted at a revision that this one has not closed yet.
func TestWatchFromNowIsNotCompacted(t *testing.T) {
	f := setup(t, Options{})
	f.src.set(func(f *fakeSource) { f.stalled = true })
	f.src.commit(put("k", "2"))
	f.src.commit(put("k", "3"))
	f.src.set(func(f *fakeSource) { f.compacted = 3 })
	c := f.open()
	created := c.watch(&pb.WatchCreateRequest{Key: []byte("k")})
	require.EqualValues(t, 3, created.Header.Revision, "clients resume from there: it must not be compacted")
	c.watch(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 3, WatchId: 5})
	f.src.commit(put("k", "4"))
	f.src.release()
	seen := map[int64][]string{}
	for len(seen[0]) < 1 || len(seen[5]) < 2 {
		r := c.recv()
		require.False(t, r.Canceled, "%v", r)
		seen[r.WatchId] = append(seen[r.WatchId], show(r)...)
	}
	require.Equal(t, []string{"PUT k=4"}, seen[0])
	require.Equal(t, []string{"PUT k=3", "PUT k=4"}, seen[5])
}

// Progress is never below the revision returned before the request, or before
// the interval elapsed. The hub asks the source to close that revision.
func TestProgressCoversReturnedRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{})
		c := f.openFor(3 * time.Hour)
		c.watch(&pb.WatchCreateRequest{Key: []byte("k"), ProgressNotify: true, WatchId: 1})
		got := c.background()
		f.src.set(func(f *fakeSource) { f.stalled = true })
		returned := f.src.commit(put("other", "2"))
		f.src.set(func(f *fakeSource) { f.returned = returned })
		c.send(progressReq())
		synctest.Wait()
		require.Empty(t, got)
		require.EqualValues(t, returned, f.src.count(func(f *fakeSource) int { return int(f.awaited) }))
		f.src.release()
		require.Equal(t, returned, (<-got).Header.Revision)

		f.src.set(func(f *fakeSource) { f.stalled, f.returned = true, returned+1 })
		time.Sleep(12 * time.Minute)
		synctest.Wait()
		require.Empty(t, got)
		require.EqualValues(t, returned+1, f.src.count(func(f *fakeSource) int { return int(f.awaited) }))
		f.src.set(func(f *fakeSource) { f.stalled = false })
		f.src.commit(put("other", "3"))
		r := <-got
		require.True(t, isProgress(r))
		require.EqualValues(t, 1, r.WatchId)
		require.Equal(t, returned+1, r.Header.Revision)
	})
}

// When progress is due, a watcher that caught up has already received a header
// above the dispatcher's position.
func TestProgressIsNotBelowAnEarlierHeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{})
		c := f.open()
		c.watch(&pb.WatchCreateRequest{Key: []byte("quiet")})
		rest := make(chan struct{})
		f.src.set(func(f *fakeSource) { f.returned, f.pause = 2, rest })
		c.send(progressReq())
		f.src.commit(put("k", "2"))
		synctest.Wait()
		last := f.src.commit(put("other", "3"))
		c.watch(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 1})
		require.Equal(t, last, c.recv().Header.Revision)
		rest <- struct{}{}
		synctest.Wait()
		close(rest)
		require.Equal(t, last, c.recvProgress())
	})
}

// The headers of cancellations and rejections also cover the returned revision.
func TestHeadersCoverReturnedRevision(t *testing.T) {
	f := setup(t, Options{})
	f.src.set(func(f *fakeSource) { f.returned = 7 })
	c := f.open()
	require.EqualValues(t, 7, c.watch(&pb.WatchCreateRequest{Key: []byte("k"), WatchId: 1}).Header.Revision)
	require.EqualValues(t, 7, c.watch(&pb.WatchCreateRequest{Key: []byte("k"), WatchId: 1}).Header.Revision, "rejected")
	c.send(cancelReq(1))
	require.EqualValues(t, 7, c.recv().Header.Revision)
}

// The log may evict what was queued for the synced watchers, and nothing above
// it.
func TestPassed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{})
		c := f.open()
		c.watch(&pb.WatchCreateRequest{Key: []byte("k")})
		synctest.Wait()
		f.src.set(func(f *fakeSource) { f.silent = true }) // make the dispatcher lag
		f.src.commit(put("k", "2"))
		synctest.Wait()
		passed := func(f *fakeSource) int { return int(f.passed) }
		require.EqualValues(t, 1, f.src.count(passed))
		f.src.release()
		synctest.Wait()
		require.EqualValues(t, 2, f.src.count(passed))
		require.Equal(t, []string{"PUT k=2"}, c.events(1))
	})
}
