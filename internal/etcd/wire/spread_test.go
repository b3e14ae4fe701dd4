package wire_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// A cluster that suddenly becomes slow gets a read once on each server, and then no
// more often than it can elect a leader.
func TestSlowReadsAreNotMultiplied(t *testing.T) {
	for latency, most := range map[time.Duration]int32{500 * time.Millisecond: 3, 2 * time.Second: 3, wire.CommitTimeout: 5} {
		synctest.Test(t, func(t *testing.T) {
			var slow atomic.Bool
			var reads atomic.Int32
			cli, stop, err := etcdfake.New(1).Dial(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if slow.Load() {
					reads.Add(1)
					_ = syncutil.Pause(ctx, latency)
				}
				return do()
			})
			require.NoError(t, err)
			defer stop()
			cli.SetEndpoints("http://fake", "http://other", "http://third")
			kv := wire.KV(cli)
			for _, isSlow := range []bool{false, true} {
				slow.Store(isSlow)
				_, err = kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
				require.NoError(t, err)
			}
			require.LessOrEqual(t, reads.Load(), most, "with a latency of %v", latency)
		})
	}
}
