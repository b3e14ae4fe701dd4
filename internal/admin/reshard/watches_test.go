package reshard_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/bridge"
)

// watchStream is one stream of a process's Watch service.
type watchStream struct {
	t *testing.T
	pb.Watch_WatchClient
}

func (n *node) openWatchStream() watchStream {
	s, err := bridge.WatchClient(n.watches).Watch(n.f.bounded())
	require.NoError(n.f.t, err)
	return watchStream{n.f.t, s}
}

func (s watchStream) create(key, end string, from int64) {
	s.t.Helper()
	create := &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(end), StartRevision: from}
	require.NoError(s.t, s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	require.True(s.t, s.next().Created)
}

func (s watchStream) next() *pb.WatchResponse {
	s.t.Helper()
	resp, err := s.Recv()
	require.NoError(s.t, err)
	return resp
}

func (n *node) putKey(key string) int64 {
	n.f.t.Helper()
	resp, err := n.Put(n.f.bounded(), key, "v")
	require.NoError(n.f.t, err)
	return resp.Header.Revision
}

// Reads and watches of the past wait for a dead retired member. They must not
// hold up other watchers, and a compaction by any process ends them.
func TestCompactionReleasesThoseWhoWaitForARetiredMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("a"))
		mover, n := f.open(), f.open()
		past := mover.putKey("k")
		require.NoError(t, mover.reshard(layout("b")))
		present := n.putKey("x")
		f.etcd("a").SetDown(true)

		reads := make(chan error, 2)
		for _, end := range []string{"", "l"} {
			go func() {
				_, err := n.Get(f.bounded(), "k", clientv3.WithRange(end), clientv3.WithRev(past))
				reads <- err
			}()
		}
		const ranges, keys = 6, 70 // more than a stream replays at once
		s := n.openWatchStream()
		for range ranges {
			s.create("k", "l", past)
			time.Sleep(50 * time.Millisecond) // so that they do not share a replay
		}
		for i := range keys {
			s.create(fmt.Sprint("k", i), "", past)
		}
		s.create("x", "y", present)
		require.Equal(t, present, s.next().Events[0].Kv.ModRevision)
		require.Empty(t, reads)

		_, err := mover.Compact(f.bounded(), present)
		require.NoError(t, err)
		for range cap(reads) {
			require.ErrorIs(t, <-reads, rpctypes.ErrCompacted)
		}
		for range ranges + keys {
			require.Equal(t, present, s.next().CompactRevision)
		}
	})
}

// Compaction never cancels a synced watcher, not even in a distant process
// while that replaces its engine.
func TestCompactionAtAPauseSparesSyncedWatchers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("a"))
		mover := f.open()
		distant := f.openVia(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			time.Sleep(20 * time.Millisecond)
			return do()
		})
		streams := []watchStream{mover.openWatchStream(), distant.openWatchStream()}
		for _, s := range streams {
			s.create("k", "l", 0)
		}
		time.Sleep(time.Second) // Both processes have registered.

		ctx, stop := context.WithCancel(t.Context())
		var load sync.WaitGroup
		defer load.Wait()
		defer stop()
		var puts, newest atomic.Int64
		every := func(d time.Duration, step func()) {
			load.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(d) {
					step()
				}
			})
		}
		every(10*time.Millisecond, func() {
			resp, err := mover.Put(f.bounded(), fmt.Sprint("k", puts.Add(1)%8), "v")
			if assert.NoError(t, err) {
				newest.Store(resp.Header.Revision)
			}
		})
		var compacted int64
		every(30*time.Millisecond, func() {
			if rev := newest.Load(); rev > compacted {
				_, err := mover.Compact(f.bounded(), rev)
				assert.NoError(t, err)
				compacted = rev
			}
		})
		seen := make([]atomic.Int64, len(streams))
		for i, s := range streams {
			go func() {
				for resp, err := s.Recv(); err == nil; resp, err = s.Recv() {
					assert.Zero(t, resp.CompactRevision, "process %d", i)
					seen[i].Add(int64(len(resp.Events)))
				}
			}()
		}
		require.NoError(t, mover.reshard(layout("a", "b")))
		time.Sleep(2 * time.Second)
		stop()
		load.Wait()
		time.Sleep(time.Second)
		for i := range seen {
			require.Equal(t, puts.Load(), seen[i].Load(), "process %d", i)
		}
	})
}
