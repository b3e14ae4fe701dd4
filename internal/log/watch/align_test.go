package watch

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// recorder is a server stream that records responses without blocking.
type recorder struct {
	pb.Watch_WatchServer
	got []*pb.WatchResponse
}

func (r *recorder) Send(m *pb.WatchResponse) error {
	r.got = append(r.got, m)
	return nil
}

// frozenStream returns a stream of a hub whose dispatcher is stopped at
// position. Every revision from 2 to closed changes "k".
func frozenStream(position, closed int64) (*stream, *recorder) {
	src := newSource()
	for src.highest < closed {
		src.commit(put("k", "v"))
	}
	h := New(syncutil.NewStopper(context.Background()), Options{})
	h.stop()
	h.Attach(context.Background(), src.source())
	h.position.Store(position)
	client := &recorder{}
	s := h.newStream(context.Background(), client)
	s.positions.position = position
	return s, client
}

// addAt adds a watcher that has received everything below cursor. It is synced
// if cursor is above the dispatcher's position.
func (s *stream) addAt(id, cursor int64) *watcher {
	w := &watcher{stream: s, id: id, key: []byte("k"), notify: true}
	w.sender = senderState{created: true, notifyDue: true, returned: cursor - 1}
	s.watchers[id] = w
	if cursor > s.hub.position.Load() {
		s.hub.syncLocked(w, cursor)
	} else {
		s.behind.add(w, cursor)
	}
	return w
}

// Lagging watchers catch up to exactly the position of the others, however far
// behind they are and however far the log has advanced. The progress response
// follows at that revision.
func TestProgressAlignsWatchersAtOneRevision(t *testing.T) {
	const sent, closed = 4 * chunkEvents, 6 * chunkEvents
	s, client := frozenStream(sent, closed)
	s.addAt(1, 2)
	s.addAt(2, 1000)
	s.addAt(3, sent+1)
	s.progress.wanted, s.progress.rev = true, sent-100
	require.True(t, s.progressDue(sent))
	require.NoError(t, s.alignAndNotify(sent))
	next := map[int64]int64{1: 2, 2: 1000}
	for _, r := range client.got[:len(client.got)-1] {
		for _, ev := range r.Events {
			require.Equal(t, next[r.WatchId], ev.Kv.ModRevision)
			next[r.WatchId]++
		}
	}
	require.Equal(t, map[int64]int64{1: sent + 1, 2: sent + 1}, next)
	last := client.got[len(client.got)-1]
	require.True(t, isProgress(last))
	require.EqualValues(t, -1, last.WatchId)
	require.EqualValues(t, sent, last.Header.Revision)
	require.False(t, s.progress.wanted)
	require.Empty(t, s.behind.watchers)
	require.Equal(t, 3, s.hub.synced.len())
}

// A watcher that caught up ahead of the dispatcher has seen revisions above the
// dispatcher's position.
func TestProgressNeverGoesBack(t *testing.T) {
	const sent, ahead = 10, 15
	s, client := frozenStream(sent, ahead)
	w := s.addAt(1, ahead+1)
	s.progress.wanted, s.progress.rev = true, sent
	require.True(t, s.progressDue(sent))
	require.NoError(t, s.alignAndNotify(sent))
	notify := func(at int64) {
		s.positions = positions{position: at}
		s.progress.ticks++
		require.NoError(t, s.notify())
	}
	notify(sent)
	require.Empty(t, client.got)
	require.True(t, s.progress.wanted)
	require.Equal(t, map[*stream]int64{s: ahead}, s.hub.waiting)

	s.hub.advanceLocked(ahead)
	require.Empty(t, s.hub.waiting)
	<-s.wake
	s.positions = positions{position: ahead}
	require.NoError(t, s.alignAndNotify(ahead))
	notify(ahead)
	require.Len(t, client.got, 2)
	for i, id := range []int64{-1, 1} {
		require.EqualValues(t, id, client.got[i].WatchId)
		require.EqualValues(t, ahead, client.got[i].Header.Revision)
	}
	require.EqualValues(t, ahead, w.sender.returned)
}

// An event and a progress request reach the sender at the same time.
func TestProgressRightAfterAnEvent(t *testing.T) {
	f := setup(t, Options{})
	c := f.open()
	c.watch(&pb.WatchCreateRequest{Key: []byte("k")})
	for range 5000 {
		rev := f.src.commit(put("k", "v"))
		c.send(progressReq())
		require.EqualValues(t, rev, c.recv().Header.Revision, "the event")
		require.Equal(t, rev, c.recvProgress())
	}
}
