package feed

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A write that is not of metaetcd shows no record that is followed. It is found by the revision that the stream skips, or, where it is the last
// one, by progress; and its key is named.
func TestForeignWritesAreFoundByWhatIsSkipped(t *testing.T) {
	for name, more := range map[string]bool{"last": false, "skipped": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newFeedHarness(t)
				f := w.open()
				w.write(0, "k")
				synctest.Wait()
				require.NoError(t, f.Err())
				w.txn(0, kvtest.Put("stray", "x"))
				if more {
					w.write(0, "l")
				}
				<-f.Done()
				require.ErrorIs(t, f.Err(), ErrFatal)
				require.ErrorIs(t, f.Err(), mergedlog.ErrForeignWrite)
				require.ErrorContains(t, f.Err(), "stray")
			})
		})
	}
}

// openWatch opens a watch on a feed, and returns what brings its next events.
func openWatch(t *testing.T, f *Feed, create *pb.WatchCreateRequest) (next func() *pb.WatchResponse, end func()) {
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := bridge.WatchClient(f.hub).Watch(ctx)
	require.NoError(t, err)
	require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	next = func() *pb.WatchResponse {
		resp, err := stream.Recv()
		require.NoError(t, err)
		return resp
	}
	require.True(t, next().Created)
	return next, cancel
}

// unreadOf are the keys whose events the log has not read.
func unreadOf(t *testing.T, f *Feed) (keys []string) {
	evs, _, err := f.Log.Since(f.Log.Floor(), 0)
	require.NoError(t, err)
	for _, e := range evs {
		if e.Unread != nil {
			keys = append(keys, string(e.Kv.Key))
		}
	}
	return keys
}

// Only what somebody watches is in the log with its values. What is not is read for those who watch it from the past, and for those who list it.
func TestWhatIsWatchedIsRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		f := w.open()
		put := func(key string) int64 { return w.write(w.cfg.Ring.MemberOf([]byte(key)), key) }
		first := put("a")
		next, end := openWatch(t, f, &pb.WatchCreateRequest{Key: []byte("b")})
		put("a2")
		put("b")
		require.Equal(t, "v", string(next().Events[0].Kv.Value))
		require.Equal(t, []string{"a", "a2"}, unreadOf(t, f))

		past, endPast := openWatch(t, f, &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b"), StartRevision: first})
		var got []string
		for len(got) < 2 {
			for _, ev := range past().Events {
				got = append(got, string(ev.Kv.Key)+"="+string(ev.Kv.Value))
			}
		}
		require.Equal(t, []string{"a=v", "a2=v"}, got)
		require.Equal(t, []string{"a", "a2"}, unreadOf(t, f))
		snaps, err := f.Snapshot(t.Context(), f.Log.Closed(), []int{0, 1}, []byte("a"), []byte("z"))
		require.NoError(t, err)
		for _, e := range slices.Concat(snaps[0].Tail, snaps[1].Tail) {
			require.Nil(t, e.Unread)
		}
		endPast()
		end()
		time.Sleep(time.Minute) // what nobody watches any more is given up
		put("b")
		put("a3")
		synctest.Wait()
		require.Equal(t, []string{"a", "a2", "b", "a3"}, unreadOf(t, f))
	})
}

// A list that reads what the log has not read does not outlive the process.
func TestAListEndsWithTheProcess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		f := w.open()
		first, land := w.take(0, "a")
		second := w.write(0, "b")
		land()
		require.NoError(t, f.Log.WaitClosed(t.Context(), second))
		w.members[0].SetDown(true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		done := make(chan error, 1)
		go func() {
			_, err := f.Snapshot(ctx, first, []int{0}, []byte("a"), []byte("z"))
			done <- err
		}()
		synctest.Wait()
		require.Empty(t, done, "it waits for the member")
		w.cfg.Stopper.Stop(syncutil.ErrClosed)
		require.Error(t, <-done)
		require.NoError(t, ctx.Err())
	})
}

// What the log has whole costs a read nothing beside the log's own work.
func TestASnapshotInMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		f, members, key := w.open(), []int{0}, []byte("a")
		rev := w.write(0, "a")
		require.NoError(t, f.Log.WaitClosed(t.Context(), rev))
		inLog := testing.AllocsPerRun(100, func() { _, _ = f.Log.Snapshot(rev, members, key, nil) })
		require.Equal(t, inLog, testing.AllocsPerRun(100, func() { _, _ = f.Snapshot(t.Context(), rev, members, key, nil) }))
	})
}

// A watch from now waits for its keys to be followed, but for no member that is away.
func TestCoveredGivesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		f := w.open()
		s, keys, others := source{f}, keyspace.From([]byte("k")), keyspace.From([]byte("l"))
		s.Follow(keys)
		defer s.Leave(keys)
		require.Positive(t, s.Covered(t.Context(), keys))
		w.members[1].SetDown(true)
		w.streams[1].breakOff(0)
		synctest.Wait()
		s.Follow(others)
		defer s.Leave(others)
		require.Zero(t, s.Covered(t.Context(), others))
		require.Positive(t, s.Covered(t.Context(), keys), "it stays covered: the next stream goes on where this one was")
	})
}

// A stream whose token has run out is refused new ranges. The next one has a new token; where permission is denied, that does not help.
func TestARefusedRangeRenewsTheStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		s := w.open().streams[0]
		refused := wire.WatchResponse{Watcher: clientv3.InvalidWatchID, Created: true, Canceled: true, Reason: "etcdserver: invalid auth token"}
		_, err := s.handle(refused)
		require.ErrorContains(t, err, "invalid auth token")
		s.rejection = nil // as the end of the stream does
		_, err = s.handle(refused)
		require.NoError(t, err)
		time.Sleep(renewAfter)
		_, err = s.handle(wire.WatchResponse{Watcher: clientv3.InvalidWatchID})
		require.ErrorContains(t, err, "invalid auth token")
	})
}

// A range that is denied for good is not asked for all the time, and nothing waits for it.
func TestADeniedRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		st, key := w.streams[0], w.keyOn(0)
		st.denied = key
		f := w.open()
		f.streams[0].want(keyspace.Range{Key: []byte(key)})
		time.Sleep(time.Second) // it was tried again on another stream
		f.streams[0].want(keyspace.RangeOf([]byte(key), []byte("z")))
		time.Sleep(renewAfter / 2)
		st.mu.Lock()
		asked := st.progress
		st.mu.Unlock()
		require.Less(t, asked, 50, "the stream itself asks twice a second")
		stamp := w.write(0, key)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.NoError(t, f.Log.WaitClosed(ctx, stamp))
	})
}
