package watch

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// While a member is unavailable, watchers of the other members' keys get events
// and progress, and new ones can start at any revision. Watchers that need all
// members wait, and get everything after recovery.
func TestGroupsContinueWhileMemberIsUnavailable(t *testing.T) {
	f := setup(t, Options{})
	first := f.src.commit(put("a", "0"), put("x", "0"))
	near, all := f.open(), f.open()
	near.watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b")})
	all.watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}})

	f.src.set(func(f *fakeSource) { f.stalled = true })
	f.src.commit(put("x", "1"))
	f.src.commit(put("a", "1"))
	f.src.closeOn(0)
	require.Equal(t, []string{"PUT a=1"}, near.events(1))
	second := f.src.commit(put("a", "2"))
	f.src.closeOn(0)
	require.Equal(t, []string{"PUT a=2"}, near.events(1))
	require.Equal(t, second, near.progress(), "progress must cover the delivered event")

	past := f.open()
	past.watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: first})
	require.Len(t, past.events(3), 3)
	created := past.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	require.Equal(t, second, created.Header.Revision)
	future := f.open()
	future.watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: second + 2})

	// A watcher that shares a stream with blocked ones gets its own progress.
	both := f.open()
	held := both.watch(&pb.WatchCreateRequest{Key: []byte("x")})
	healthy := both.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	both.send(progressReq())
	reply := both.recv()
	require.True(t, isProgress(reply))
	require.Equal(t, healthy.WatchId, reply.WatchId)
	require.Equal(t, second, reply.Header.Revision)

	f.src.commit(put("a", "3"))
	f.src.commit(put("a", "4"))
	f.src.closeOn(0)
	require.Len(t, near.events(2), 2)
	require.Len(t, past.events(4), 4, "two watchers")
	require.Equal(t, []string{"PUT a=4"}, future.events(1))
	require.Equal(t, healthy.WatchId, both.recv().WatchId)
	require.True(t, f.hub.hasGroups.Load())

	last := f.src.commit(put("x", "5"), put("a", "5"))
	f.src.release()
	require.Len(t, all.events(7), 7)
	require.Len(t, near.events(1), 1)
	require.Equal(t, last, near.progress())
	require.NotEqual(t, held.WatchId, healthy.WatchId)
	eventually(t, func() bool { return !f.hub.hasGroups.Load() }, "the watcher groups were not dissolved")
}

// A watcher that catches up during a progress request gets only what is closed
// on all members, even if another watcher of its stream is further ahead on the
// healthy ones.
func TestProgressWhileWatcherCatchesUp(t *testing.T) {
	f := setup(t, Options{})
	first := f.src.commit(put("a", "0"), put("x", "0"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	f.src.set(func(f *fakeSource) { f.stalled = true })
	f.src.commit(put("x", "1"))
	f.src.commit(put("a", "1"))
	f.src.closeOn(0)
	require.Equal(t, []string{"PUT a=1"}, c.events(1))

	require.Equal(t, first+2, c.progress())

	read := make(chan struct{})
	f.src.set(func(f *fakeSource) { f.floor, f.replay = first+1, func(int64) error { <-read; return nil } })
	c.watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}, StartRevision: first})
	c.send(progressReq())
	eventually(t, func() bool { return f.src.count(func(f *fakeSource) int { return f.replays }) == 1 }, "no history is read")
	c.ownProgress(first + 2)
	close(read)
	require.Len(t, c.events(2), 2)
	f.src.release()
	require.Len(t, c.events(2), 2)
	require.Equal(t, first+2, c.recvProgress())
}

// Progress announced to a whole stream still holds after a watcher is added
// that waits for an unavailable member.
func TestStreamProgressDoesNotDecreaseInDegradedMode(t *testing.T) {
	f := setup(t, Options{})
	f.src.commit(put("a", "0"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("a"), Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}})
	f.src.set(func(f *fakeSource) { f.stalled = true })
	last := f.src.commit(put("a", "1"))
	f.src.closeOn(0)
	eventually(t, f.hub.hasGroups.Load, "there is no watcher group")
	eventually(t, func() bool { return c.progress() == last }, "no progress")
	c.watch(&pb.WatchCreateRequest{Key: []byte("x")})
	c.send(progressReq())
	c.ownProgress(last)
	f.src.release()
	require.Equal(t, last, c.recvProgress())
}

// A lagging watcher gets its events even while other watchers block a progress
// request on its stream.
func TestGroupsDoNotWaitForProgress(t *testing.T) {
	f := setup(t, Options{})
	f.src.commit(put("a", "0"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	c.watch(&pb.WatchCreateRequest{Key: []byte("x")})
	f.src.set(func(f *fakeSource) { f.stalled = true })
	last := f.src.commit(put("a", "1"))
	f.src.closeOn(0)
	require.Equal(t, []string{"PUT a=1"}, c.events(1))
	c.send(progressReq())
	c.ownProgress(last)
	f.src.set(func(f *fakeSource) { f.isUnread = func(*mergedlog.Event) bool { return true } }) // make it lag
	last = f.src.commit(put("a", "2"))
	f.src.closeOn(0)
	require.Equal(t, []string{"PUT a=2"}, c.events(1))
	f.src.release()
	require.Equal(t, last, c.recvProgress())
}

// Every progress request gets a response, even if the returned revision keeps
// rising and the last event's header already had the same revision.
func TestProgressOfBusyWatchers(t *testing.T) {
	f := setup(t, Options{})
	f.src.commit(put("a", "0"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	c.watch(&pb.WatchCreateRequest{Key: []byte("x")})
	f.src.set(func(f *fakeSource) { f.stalled = true })
	for more := range int64(3) {
		f.src.commit(put("a", "1"))
		last := f.src.commit(put("b", "1"))
		f.src.closeOn(0)
		require.Equal(t, []string{"PUT a=1"}, c.events(1))
		f.src.set(func(f *fakeSource) { f.returned = last + more })
		c.send(progressReq())
		c.ownProgress(last)
	}
}

// ownProgress receives the progress of the first watcher, which must come next.
func (c *client) ownProgress(rev int64) {
	r := c.recv()
	require.True(c.t, isProgress(r), "%v", r)
	require.Equal(c.t, []int64{0, rev}, []int64{r.WatchId, r.Header.Revision})
}

func (f *fakeSource) SinceFor(members []int, _, _ []byte, from int64, maxEvents int) ([]*mergedlog.Event, int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	to := f.closedOnLocked(members)
	switch {
	case f.err != nil:
		return nil, from, f.err
	case from > to:
		return nil, from, nil
	case from < f.groupFloor:
		return nil, from, mergedlog.ErrEvicted
	}
	evs := slices.DeleteFunc(slices.Clone(f.rangeLocked(from, to)), func(ev *mergedlog.Event) bool {
		return !slices.Equal(f.MembersOf(keyspace.Range{Key: ev.Kv.Key}), members)
	})
	next := to + 1
	for n := maxEvents; n < len(evs); n++ {
		if evs[n].Rev != evs[n-1].Rev {
			next, evs = evs[n].Rev, evs[:n]
			break
		}
	}
	for i, ev := range evs {
		if f.isUnread != nil && f.isUnread(ev) {
			evs[i] = unreadOf(ev)
		}
	}
	return evs, next, nil
}
