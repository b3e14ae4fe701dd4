package lease

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// The lease's keys lie among others, more thinly from some key on, and some entries are stale.
func TestOnlyAttachedKeysAreListed(t *testing.T) {
	const id, keys = 7, 1500
	random := seed.Rand(t)
	for _, thinFrom := range []int{0, 100, 900, keys} {
		w := newLeaseHarness(t, 1)
		l, member := w.open(nil), w.members[0]
		value := func(lease int64) []byte { return format.Header{Stamp: 10, Create: 10, Lease: lease}.Value(nil) }
		var want [][]byte
		for i := range keys {
			key := fmt.Appendf(nil, "k%04d", i)
			if i >= thinFrom && i%8 != 0 {
				etcdfake.Seed(t, member, key, value(0))
				continue
			}
			_, err := member.Client(nil).Txn(t.Context(), &pb.TxnRequest{
				Success: []*pb.RequestOp{putOp(key, value(id), 0), putOp(format.AttachedKey(id, key), nil, 0)},
			})
			require.NoError(t, err)
			switch random.IntN(10) {
			case 0:
				_, err := member.Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: key})
				require.NoError(t, err)
			case 1:
				etcdfake.Seed(t, member, key, value(id+1))
			case 2:
				etcdfake.Seed(t, member, key, value(id))
				fallthrough
			default:
				want = append(want, key)
			}
		}
		got, err := l.keys(t.Context(), id)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
}
