package service

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// The stream of one set of members ends instead of rejecting a watcher, which could
// deadlock clientv3. One from before a move may have others to spare.
func TestOnlyAMixedStreamRejectsForALeader(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(w.Key(1, 0))}}
		watch := func(version int64) (_ pb.Watch_WatchClient, rejected bool) {
			server := &timeoutWatchServer{service: &Watch{Process: w.Process, Errors: unchanged{}}, version: version, members: []int{1}}
			stream, err := bridge.WatchClient(server).Watch(clientv3.WithRequireLeader(t.Context()))
			require.NoError(t, err)
			require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
			resp, err := stream.Recv()
			require.NoError(t, err)
			return stream, resp.Canceled
		}
		w.Cluster.Members[1].SetDown(true)
		time.Sleep(2 * wire.NoLeaderAfter)

		stream, rejected := watch(w.Record().Version())
		require.False(t, rejected)
		_, err := stream.Recv()
		require.ErrorIs(t, err, rpctypes.ErrGRPCNoLeader)

		_, rejected = watch(w.Record().Version() - 1)
		require.True(t, rejected)
	})
}
