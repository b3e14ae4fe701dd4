package reshard_test

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/engine"
)

// An engine refers to all of its components, and most of them refer to it.
func TestMovesLeaveNoEngineInMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash", "birch"))
		mover, other := f.open(), f.open()
		var superseded []weak.Pointer[engine.Engine]
		for _, n := range []*node{mover, other} {
			stream, err := bridge.WatchClient(n.watches).Watch(t.Context())
			require.NoError(t, err)
			create := &pb.WatchCreateRequest{Key: []byte("/key/"), RangeEnd: []byte("/key0")}
			require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
			go func() {
				for err == nil {
					_, err = stream.Recv()
				}
			}()
		}
		for i := range 3 {
			for _, n := range []*node{mover, other} {
				n.putLeased("/key/", 4)
				_, err := n.Get(f.bounded(), "/key/", clientv3.WithPrefix(), clientv3.WithLimit(1))
				require.NoError(t, err)
				superseded = append(superseded, weak.Make(n.process.Now()))
			}
			to := layout("ash", "birch")
			to.Sharding.Segments = 1 - i%2
			require.NoError(t, mover.Reshard(f.bounded(), to, metaetcd.Rebalance{}))
		}
		time.Sleep(10 * time.Second)
		runtime.GC()
		runtime.GC() // for the pools
		for i, e := range superseded {
			assert.True(t, e.Value() == nil, "engine %d is reachable", i)
		}
	})
}
