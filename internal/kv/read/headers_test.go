package read_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// A list without values must read the values for their headers, but only a few at a time.
func TestHeadersAreReadInSmallResponses(t *testing.T) {
	const large, size = 80, 128 << 10
	// The first response with large values is dropped, in the first round or a later one.
	for _, small := range []int{0, 128} {
		fakemeta.Run(t, 1, func(t *testing.T, w fakemeta.World) {
			var revs []int64
			for i := range small + large {
				value := "v"
				if i >= small {
					value = strings.Repeat("v", size)
				}
				revs = append(revs, w.Put(fmt.Sprintf("k/%04d", i), value))
			}
			e := w.Open()
			var dropped, received atomic.Int64
			var largest syncutil.Watermark
			w.Gates[0].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				resp, err := do()
				if n := int64(proto.Size(resp)); n > 8<<20 {
					dropped.Add(1)
				} else {
					largest.Raise(n)
					received.Add(n)
				}
				return resp, err
			})
			resp, err := e.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte("k/"), RangeEnd: []byte("k0"), KeysOnly: true})
			require.NoError(t, err)
			require.Len(t, resp.Kvs, len(revs))
			for i, kv := range resp.Kvs {
				require.Equal(t, revs[i], kv.ModRevision)
			}
			require.EqualValues(t, 1, dropped.Load())
			require.Less(t, largest.Load(), int64(3<<20))
			require.InEpsilon(t, large*size, received.Load(), 0.01)
		})
	}
}
