package member

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// A member with strays must respond to every range like one without them.
func TestStraysAreInvisible(t *testing.T) {
	ring, err := keyspace.NewRing([]string{"a", "b"}, 16, keyspace.Policy{Segments: 1})
	require.NoError(t, err)
	other, err := keyspace.NewRing([]string{"a"}, 16, keyspace.Policy{})
	require.NoError(t, err)
	strays := NewStrays(ring, other, 0)
	mixed, pure := etcdfake.New(1), etcdfake.New(2)
	mixed.KeepHistory()
	own := newOwnKV(mixed.Client(nil), strays)

	// One directory is large, so that a page has to skip a long run of strays.
	large := kvtest.KeyOn(ring, 1, "d%d/")
	for i := range 2*minRefill + 100 {
		etcdfake.Seed(t, mixed, fmt.Sprint(large, i), nil)
	}
	randomKey := func() []byte { return fmt.Appendf(nil, "d%d/%d", seed.N(t, 10), seed.N(t, 20)) }
	summary := func(r *pb.RangeResponse) (text string) {
		for _, kv := range r.Kvs {
			text += fmt.Sprintf("%s=%s ", kv.Key, kv.Value)
		}
		return fmt.Sprint(text, r.Count, r.More)
	}
	for i := range 300 {
		key, value := randomKey(), fmt.Append(nil, i)
		if etcdfake.Seed(t, mixed, key, value); !strays.Is(key) {
			etcdfake.Seed(t, mixed, format.KeyManifest, nil)
			etcdfake.Seed(t, pure, key, value)
		}
		for range 2 { // the second may reuse the census of the first
			req := &pb.RangeRequest{Key: randomKey(), RangeEnd: []byte{'d', byte('8' + seed.N(t, 3))}, Limit: seed.Rand(t).Int64N(30), KeysOnly: seed.N(t, 4) == 0, CountOnly: seed.N(t, 8) == 0}
			want, err := pure.Client(nil).Range(t.Context(), req)
			require.NoError(t, err)
			got, err := own.Range(t.Context(), req)
			require.NoError(t, err)
			require.Equal(t, summary(want), summary(got), "%v", req)
			inTxn, err := own.Txn(t.Context(), kvtest.Txn(&pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: req}}))
			require.NoError(t, err)
			require.Equal(t, summary(want), summary(inTxn.Responses[0].GetResponseRange()), "%v", req)
		}
	}
}
