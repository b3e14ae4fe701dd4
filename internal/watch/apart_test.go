package watch

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// TestLanes: while a member is away, watchers of what the others have go on: with events, progress, and new watchers from now, from the past and
// from the future. Those that need all members wait, and get everything when it is back.
func TestLanes(t *testing.T) {
	f := setup(t, Options{})
	first := f.src.commit(put("a", "0"), put("x", "0"))
	near, all := f.open(), f.open()
	near.watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b")})
	all.watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}})

	f.src.set(func(f *fakeSource) { f.held = true })
	f.src.commit(put("x", "1"))
	f.src.commit(put("a", "1"))
	f.src.goOn(0)
	require.Equal(t, []string{"PUT a=1"}, near.events(1))
	second := f.src.commit(put("a", "2"))
	f.src.goOn(0)
	require.Equal(t, []string{"PUT a=2"}, near.events(1))
	require.Equal(t, second, near.progress(), "it was told of that")

	past := f.open()
	past.watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: first})
	require.Len(t, past.events(3), 3)
	created := past.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	require.Equal(t, second, created.Header.Revision)
	future := f.open()
	future.watch(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: second + 2})

	// One that shares a stream with those that wait is answered by itself.
	both := f.open()
	held := both.watch(&pb.WatchCreateRequest{Key: []byte("x")})
	well := both.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	both.send(progressReq())
	answer := both.recv()
	require.True(t, isProgress(answer))
	require.Equal(t, well.WatchId, answer.WatchId)
	require.Equal(t, second, answer.Header.Revision)

	f.src.commit(put("a", "3"))
	f.src.commit(put("a", "4"))
	f.src.goOn(0)
	require.Len(t, near.events(2), 2)
	require.Len(t, past.events(4), 4, "two watchers")
	require.Equal(t, []string{"PUT a=4"}, future.events(1))
	require.Equal(t, well.WatchId, both.recv().WatchId)
	require.True(t, f.hub.hasGroups.Load())

	last := f.src.commit(put("x", "5"), put("a", "5"))
	f.src.release()
	require.Len(t, all.events(7), 7)
	require.Len(t, near.events(1), 1)
	require.Equal(t, last, near.progress())
	require.NotEqual(t, held.WatchId, well.WatchId)
	eventually(t, func() bool { return !f.hub.hasGroups.Load() }, "the lanes do not end")
}

// TestProgressOfThoseThatJoin: a watcher that catches up while progress is gathered has what is closed everywhere, and not what another one of its
// stream has from the members that are well.
func TestProgressOfThoseThatJoin(t *testing.T) {
	f := setup(t, Options{})
	first := f.src.commit(put("a", "0"), put("x", "0"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	f.src.set(func(f *fakeSource) { f.held = true })
	f.src.commit(put("x", "1"))
	f.src.commit(put("a", "1"))
	f.src.goOn(0)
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
	require.Equal(t, first+2, c.progressAnswer())
}

// TestProgressIsNoLower: what was announced to all watchers of a stream holds when there is another one, which waits for a member that is away.
func TestProgressIsNoLower(t *testing.T) {
	f := setup(t, Options{})
	f.src.commit(put("a", "0"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("a"), Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}})
	f.src.set(func(f *fakeSource) { f.held = true })
	last := f.src.commit(put("a", "1"))
	f.src.goOn(0)
	eventually(t, f.hub.hasGroups.Load, "there is no lane")
	eventually(t, func() bool { return c.progress() == last }, "no progress")
	c.watch(&pb.WatchCreateRequest{Key: []byte("x")})
	c.send(progressReq())
	c.ownProgress(last)
	f.src.release()
	require.Equal(t, last, c.progressAnswer())
}

// TestLanesDoNotWaitForProgress: a watcher that has fallen behind gets its events though its client waits for progress, which others hold up.
func TestLanesDoNotWaitForProgress(t *testing.T) {
	f := setup(t, Options{})
	f.src.commit(put("a", "0"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	c.watch(&pb.WatchCreateRequest{Key: []byte("x")})
	f.src.set(func(f *fakeSource) { f.held = true })
	last := f.src.commit(put("a", "1"))
	f.src.goOn(0)
	require.Equal(t, []string{"PUT a=1"}, c.events(1))
	c.send(progressReq())
	c.ownProgress(last)
	f.src.set(func(f *fakeSource) { f.hides = func(*mergedlog.Event) bool { return true } }) // so that it falls behind
	last = f.src.commit(put("a", "2"))
	f.src.goOn(0)
	require.Equal(t, []string{"PUT a=2"}, c.events(1))
	f.src.release()
	require.Equal(t, last, c.progressAnswer())
}

// TestProgressOfBusyWatchers: who asks for progress all the time gets it, though each time more was told, and the last event's header has said as much.
func TestProgressOfBusyWatchers(t *testing.T) {
	f := setup(t, Options{})
	f.src.commit(put("a", "0"))
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("a")})
	c.watch(&pb.WatchCreateRequest{Key: []byte("x")})
	f.src.set(func(f *fakeSource) { f.held = true })
	for more := range int64(3) {
		f.src.commit(put("a", "1"))
		last := f.src.commit(put("b", "1"))
		f.src.goOn(0)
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

func (f *fakeSource) SinceOn(members []int, from int64, maxEvents int) ([]*mergedlog.Event, int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	to := f.closedOnLocked(members)
	switch {
	case f.err != nil:
		return nil, from, f.err
	case from > to:
		return nil, from, nil
	case from < f.hole:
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
		if f.hides != nil && f.hides(ev) {
			evs[i] = unreadOf(ev)
		}
	}
	return evs, next, nil
}
