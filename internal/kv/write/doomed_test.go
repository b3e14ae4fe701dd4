package write_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// loseTo starts a swap across members while a rival holds the key's lock for a put. It
// returns how often the swap asks for that lock once the rival has gone on.
func (w *world) loseTo(rival *engine.Engine, key string, unchanged *pb.Compare) int64 {
	var lockRequests atomic.Int64
	locked, proceed := make(chan struct{}), make(chan struct{})
	pause := sync.OnceFunc(func() { close(locked) })
	for _, gate := range w.Gates {
		gate.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if etcdfake.Writes(req) && mentions(req, "rival") {
				pause()
				<-proceed
			}
			if locks(req) && mentions(req, key) {
				lockRequests.Add(1)
			}
			defer time.Sleep(time.Millisecond) // The stream is quicker than the response.
			return do()
		})
	}
	var calls sync.WaitGroup
	calls.Go(func() {
		_, err := rival.Writes.Do(w.t.Context(), kvtest.Txn(kvtest.Put(key, "rival"), kvtest.Put(w.Key(0, 1), "v")))
		assert.NoError(w.t, err)
	})
	<-locked
	calls.Go(func() {
		swap := kvtest.Txn(kvtest.Put(key, "new"), kvtest.Put(w.Key(0, 2), "v"))
		swap.Compare = []*pb.Compare{unchanged}
		resp, err := w.Writes.Do(w.t.Context(), swap)
		assert.NoError(w.t, err)
		assert.False(w.t, resp.GetSucceeded())
	})
	time.Sleep(feed.MinLockTTL / 2) // in simulated time, until the swap waits for the lock
	synctest.Wait()
	lockRequests.Store(0)
	close(proceed)
	calls.Wait()
	return lockRequests.Load()
}

func TestASwapThatLosesWhileItWaitsForALatchTakesNoLocks(t *testing.T) {
	forEachSwap(t, func(t *testing.T, w *world, key string, unchanged *pb.Compare) {
		require.Zero(t, w.loseTo(w.Engine, key, unchanged))
	})
}

func TestASwapThatLosesWhileItWaitsForALockTakesNoLocks(t *testing.T) {
	forEachSwap(t, func(t *testing.T, w *world, key string, unchanged *pb.Compare) {
		require.Zero(t, w.loseTo(w.Open(), key, unchanged))
	})
}
