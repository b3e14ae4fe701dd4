package topology_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// countingKV sums the keys that etcd has counted for its ranges.
type countingKV struct {
	pb.KVClient
	counted int64
}

func (c *countingKV) Range(ctx context.Context, req *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	resp, err := c.KVClient.Range(ctx, req)
	c.counted += resp.GetCount()
	return resp, err
}

func TestScanChecksEachKeyOnceAndCountsFew(t *testing.T) {
	const step = 2
	for _, keys := range []int{0, 1, 2, 3, 63, 64, 65, 66, 129, 1000} {
		server := etcdfake.New(1)
		var want, checked []string
		for i := range keys {
			want = append(want, fmt.Sprintf("%04d", i))
			etcdfake.Seed(t, server, want[i], format.Header{Stamp: 5, Create: 5}.Value(nil))
		}
		kv := &countingKV{KVClient: server.Client(nil)}
		scan := topology.Scan{From: []byte(format.FirstUserKey)}
		for first := true; first || string(scan.From) != format.FirstUserKey; first = false {
			before := len(checked)
			foreign, next, err := scan.Next(t.Context(), kv, func(key []byte) bool {
				checked = append(checked, string(key))
				return true
			}, step)
			require.NoError(t, err)
			require.Nil(t, foreign)
			require.LessOrEqual(t, len(checked)-before, step)
			scan = next
		}
		require.Equal(t, want, checked)
		if keys == 1000 {
			const unbounded = 1000 * 1000 / step / 2
			require.Less(t, kv.counted, int64(unbounded/8))
		}
	}
}
