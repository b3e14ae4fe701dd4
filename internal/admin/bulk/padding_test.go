package bulk_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// The padding costs neither a revision nor a round trip.
func TestRaftEntriesAreSmallOnAverage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const roundTrip = 20 * time.Millisecond
		var entries, bytes atomic.Int64
		kv := etcdfake.New(1).Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			entries.Add(1)
			bytes.Add(int64(proto.Size(req)))
			time.Sleep(roundTrip)
			return do()
		})
		w := &bulk.Writer{Name: "a", KV: kv, Guard: "guard"}
		put := func(size int) {
			entries.Store(0)
			bytes.Store(0)
			_, err := w.Send(t.Context(), request.Only(request.Set("key", make([]byte, size))), fmt.Append(nil, size))
			require.NoError(t, err)
		}
		put(100)
		require.EqualValues(t, 1, entries.Load(), "a small transaction needs no padding")
		for _, size := range []int{40_000, 500_000, 1_400_000} {
			before, begun := w.Revision(), time.Now()
			put(size)
			require.LessOrEqual(t, bytes.Load()/entries.Load(), int64(bulk.EntryBytes))
			require.Equal(t, before+1, w.Revision())
			require.Equal(t, roundTrip, time.Since(begun))
		}
	})
}

func TestPaddingThatHangsDoesNotBlockTheWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		kv := etcdfake.New(1).Client(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if proto.Size(req) > bulk.EntryBytes {
				return do()
			}
			<-ctx.Done()
			return nil, ctx.Err()
		})
		w, begun := &bulk.Writer{Name: "a", KV: kv, Guard: "guard"}, time.Now()
		_, err := w.Send(t.Context(), request.Only(request.Set("key", make([]byte, 1<<20))), nil)
		require.NoError(t, err)
		require.Less(t, time.Since(begun), time.Second)
	})
}
