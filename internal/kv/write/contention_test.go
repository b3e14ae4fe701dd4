package write_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Ten processes that repeatedly swap one key send few more requests than
// commit. Without backoff, nine in ten swaps would be rejected.
func TestContendedSwapsRarelyConflict(t *testing.T) {
	tier.Set(t, tier.CI)
	fakemeta.Run(t, 1, func(t *testing.T, w fakemeta.World) {
		const each = 20
		key := []byte(w.Key(0, 0))
		engines := []*engine.Engine{w.Engine}
		for range 9 {
			engines = append(engines, w.Open())
		}
		var writes, lost atomic.Int64
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if etcdfake.Writes(req) {
				writes.Add(1)
			}
			time.Sleep(time.Millisecond)
			return do()
		})
		var wg sync.WaitGroup
		for _, e := range engines {
			wg.Go(func() {
				for committed := 0; committed < each; {
					resp, err := e.Reads.Range(t.Context(), &pb.RangeRequest{Key: key})
					require.NoError(t, err)
					swap := kvtest.PutTxn(string(key), "v")
					swap.Compare = []*pb.Compare{request.Absent(key, nil)}
					if len(resp.Kvs) > 0 {
						swap.Compare[0] = request.ModIs(key, resp.Kvs[0].ModRevision)
					}
					reply, err := e.Writes.Do(t.Context(), swap)
					require.NoError(t, err)
					if reply.Succeeded {
						committed++
					} else {
						lost.Add(1)
					}
				}
			})
		}
		wg.Wait()
		resp, err := w.Reads.Range(t.Context(), &pb.RangeRequest{Key: key})
		require.NoError(t, err)
		require.EqualValues(t, 10*each, resp.Kvs[0].Version, "each committed once")
		require.Positive(t, lost.Load())
		require.Less(t, writes.Load(), int64(3*10*each))
	})
}
