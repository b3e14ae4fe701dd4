package engine_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// watchFrom opens a stream with one watcher. It fails after a minute.
func watchFrom(t *testing.T, e *engine.Engine, key, end string, from int64) leaderStream {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	stream, err := bridge.WatchClient(watchService{e: e}).Watch(ctx)
	require.NoError(t, err)
	create := &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(end), StartRevision: from}
	require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	s := leaderStream{t, stream}
	require.True(t, s.next().Created)
	return s
}

func compactDirectly(t *testing.T, m *etcdfake.Server) {
	t.Helper()
	_, err := m.Client(nil).Compact(t.Context(), &pb.CompactionRequest{Revision: m.Revision()})
	require.NoError(t, err)
}

// A watcher that has missed nothing does not notice that its feed is replaced.
func TestAWatchOutlivesAnOvertakenFeed(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		key, m, before := w.Key(0, 0), w.Cluster.Members[0], w.Feeds.Now()
		s := watchFrom(t, w.Engine, key, "", 0)
		rev := w.Put(key, "v")
		require.Equal(t, rev, s.next().Events[0].Kv.ModRevision)

		m.SetDown(true)
		synctest.Wait()
		m.SetDown(false)
		for range 3 {
			_, err := m.Client(nil).Put(t.Context(), &pb.PutRequest{Key: []byte(format.KeyFence), Value: m.Get(format.KeyFence)})
			require.NoError(t, err)
		}
		compactDirectly(t, m)
		<-before.Done()

		rev = w.Put(key, "w")
		require.Equal(t, rev, s.next().Events[0].Kv.ModRevision)
	})
}

// A client can resume at the compact revision that it is told, whichever of its
// members was compacted furthest.
func TestAWatchResumesAfterMembersWereCompactedDirectly(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		first, last := w.Put(w.Key(0, 0), "v"), int64(0)
		for _, m := range w.Cluster.Members {
			for range 10 {
				w.Put(w.Key(0, 0), "v")
				last = w.Put(w.Key(1, 0), "v")
			}
			synctest.Wait()
			compactDirectly(t, m)
		}
		next := w.Put(w.Key(1, 0), "v")
		// The first process has the events as unread ones, the second not at all.
		for _, e := range []*engine.Engine{w.Engine, w.Open()} {
			for key, end := range map[string]string{"k": "l", w.Key(1, 0): ""} {
				told := watchFrom(t, e, key, end, first).next().CompactRevision
				require.Equal(t, last+1, told)
				require.Equal(t, next, watchFrom(t, e, key, end, told).next().Events[0].Kv.ModRevision)
			}
		}
	})
}

// Both watchers need the same revisions, but one replay for both would wait for the
// member that is down.
func TestAReplayWaitsOnlyForItsOwnMembers(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		healthy, lost := w.Key(0, 0), w.Key(1, 0)
		from := w.Put(lost, "v")
		rev := w.Put(healthy, "v")
		late := w.Open()
		w.Cluster.Members[1].SetDown(true)
		s := watchFrom(t, late, lost, lost+"z", from)
		create := &pb.WatchCreateRequest{Key: []byte(healthy), RangeEnd: []byte(healthy + "z"), StartRevision: from}
		require.NoError(t, s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		require.True(t, s.next().Created)
		require.Equal(t, rev, s.next().Events[0].Kv.ModRevision)
	})
}
