package crosstxn_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// writeAlone writes to two members until the process is their single writer
// and drops the guards of the keys that it has put.
func writeAlone(t *testing.T, w fakemeta.World) {
	for range 100 {
		putAll(t, w.Engine, "", w.Key(0, 0))
		putAll(t, w.Engine, "", w.Key(1, 0))
		time.Sleep(10 * time.Millisecond)
	}
}

// swaps reports whether a compare-and-swap finds key at revision rev.
func swaps(t *testing.T, w fakemeta.World, key string, rev int64) bool {
	t.Helper()
	resp, err := w.Writes.Do(t.Context(), &pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs([]byte(key), rev)}, Success: []*pb.RequestOp{kvtest.Put(key, "swapped")},
	})
	require.NoError(t, err)
	return resp.Succeeded
}

// The response to a put may arrive after a cross-member transaction has changed
// the key again. A single writer must not rely on that put.
func TestALateResponseDoesNotHideALaterTransaction(t *testing.T) {
	for m := range 2 {
		fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
			key, other := w.Key(m, 1), w.Key(1-m, 1)
			writeAlone(t, w)
			var delayed atomic.Bool
			committed, first := make(chan struct{}), make(chan int64)
			w.Gates[m].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				resp, err := do()
				if etcdfake.Writes(req) && !delayed.Swap(true) {
					close(committed)
					time.Sleep(100 * time.Millisecond)
				}
				return resp, err
			})
			go func() {
				resp, err := w.Writes.Put(t.Context(), &pb.PutRequest{Key: []byte(key)})
				assert.NoError(t, err)
				first <- resp.GetHeader().GetRevision()
			}()
			<-committed
			putAll(t, w.Engine, "second", key, other)
			outdated := <-first
			writeAlone(t, w)
			require.False(t, swaps(t, w, key, outdated), "on member %d", m)
		})
	}
}

func TestAnEmptyRangeDoesNotDeleteItsFirstKey(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		writeAlone(t, w)
		key := w.Key(1, 1)
		nothing := request.Delete(&pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(key)})
		_, err := w.Writes.Do(t.Context(), kvtest.Txn(kvtest.Put(key, ""), nothing, kvtest.Put(w.Key(0, 1), "")))
		require.NoError(t, err)
		require.False(t, swaps(t, w, key, 0))
	})
}
