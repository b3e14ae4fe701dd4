package reshard_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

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
