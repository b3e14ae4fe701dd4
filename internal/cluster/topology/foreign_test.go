package topology_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// countingKV sums the keys that etcd has counted for its ranges.
type countingKV struct {
	pb.KVClient
	counted int64
	largest int // the most keys in a response; a server may load their values
}

func (c *countingKV) Range(ctx context.Context, req *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	resp, err := c.KVClient.Range(ctx, req)
	c.counted += resp.GetCount()
	c.largest = max(c.largest, len(resp.GetKvs()))
	return resp, err
}

func TestScanChecksEachKeyOnceAndCountsFew(t *testing.T) {
	const step, many = wire.MaxScanValues, 12_000
	for _, keys := range []int{0, 1, 2, 3, 63, 64, 65, 66, 129, many} {
		server := etcdfake.New(1)
		var want, checked []string
		for i := range keys {
			want = append(want, fmt.Sprintf("%05d", i))
			etcdfake.Seed(t, server, want[i], format.Header{Stamp: 5, Create: 5}.Value(nil))
		}
		kv := &countingKV{KVClient: server.Client(nil)}
		var scan *request.Cursor
		for first := true; first || scan != nil; first = false {
			before := len(checked)
			foreign, next, err := topology.FindForeignKey(t.Context(), kv, func(key []byte) bool {
				checked = append(checked, string(key))
				return true
			}, scan)
			require.NoError(t, err)
			require.Nil(t, foreign)
			require.LessOrEqual(t, len(checked)-before, step)
			scan = next
		}
		require.Equal(t, want, checked)
		require.LessOrEqual(t, kv.largest, step)
		if keys == many {
			require.Less(t, kv.counted, int64(30*many), "without bounds, etcd would count each key 94 times")
		}
	}
}
