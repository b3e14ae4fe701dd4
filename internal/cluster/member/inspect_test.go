package member

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// Batched Inspect calls stay within the member's MaxTxnOps.
func TestInspectBatchesRespectMaxTxnOps(t *testing.T) {
	for _, limit := range []int{20, 21, 64, 128} {
		synctest.Test(t, func(t *testing.T) {
			s, requests := newSeededServer(t), atomic.Int32{}
			etcdfake.Seed(t, s, format.SlotKey(1), format.Number(1<<40))
			m := open(t, s.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				requests.Add(1)
				require.LessOrEqual(t, len(req.(*pb.TxnRequest).Success), limit)
				time.Sleep(time.Millisecond)
				return do()
			}), func(c *Config) { c.MaxTxnOps = limit })
			var all errgroup.Group
			for i := range 100 {
				key := fmt.Sprint(i)
				etcdfake.Seed(t, s, key, []byte(key))
				all.Go(func() error {
					g, err := m.Inspect(t.Context(), []byte(key), []int{0, 1, NoSlot}[i%3])
					if err == nil {
						require.Equal(t, key, string(g.Key.Kvs[0].Value))
						require.Equal(t, i%3 == 1, g.SeenAbove(1<<39))
						require.False(t, g.SeenAbove(1<<40))
					}
					return err
				})
			}
			require.NoError(t, all.Wait())
			require.Less(t, requests.Load(), int32(100/5))
		})
	}
}
