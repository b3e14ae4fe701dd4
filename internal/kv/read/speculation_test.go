package read_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// A get reads its key without waiting for the clock. After such a read was
// stale, gets wait for the clock for a while, and then speculate again.
func TestSpeculationPausesAfterAStaleRead(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		w.Put(key, "value")
		var reads atomic.Int32
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) == key {
				reads.Add(1)
			}
			return do()
		})
		speculates := func() bool {
			synctest.Wait()
			reads.Store(0)
			thaw := w.Cluster.Clock.Freeze(func(proto.Message) bool { return true })
			asked := w.startRange(get(key))
			early := reads.Load() > 0
			thaw()
			require.Equal(t, []string{"value"}, (<-asked).values(t))
			return early
		}
		require.True(t, speculates())

		_, _, err := w.Engine.Clock.Take(t.Context(), 1) // moves the clock above the closed revision
		require.NoError(t, err)
		require.True(t, speculates())
		skipped := 0
		for !speculates() {
			skipped++
			require.Less(t, skipped, 100)
		}
		require.Positive(t, skipped)
	})
}
