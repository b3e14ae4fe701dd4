package write_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Each load takes turns: on a key, on the members of a range, or on a latch.
func TestWritesThatWaitForTheirTurnsFailTogetherOnAFullMember(t *testing.T) {
	const callers = 200
	type keys struct {
		shared, other string
		unchanged     []*pb.Compare
	}
	for name, load := range map[string]func(keys) *pb.TxnRequest{
		"puts": func(k keys) *pb.TxnRequest { return kvtest.PutTxn(k.shared, "new") },
		"swaps": func(k keys) *pb.TxnRequest {
			return &pb.TxnRequest{Compare: k.unchanged, Success: []*pb.RequestOp{kvtest.Put(k.shared, "new")}}
		},
		"puts across members": func(k keys) *pb.TxnRequest {
			return kvtest.Txn(kvtest.Put(k.shared, "new"), kvtest.Put(k.other, "new"))
		},
		"swaps across members": func(k keys) *pb.TxnRequest {
			return &pb.TxnRequest{Compare: k.unchanged, Success: []*pb.RequestOp{kvtest.Put(k.shared, "new"), kvtest.Put(k.other, "new")}}
		},
		"range deletes": func(k keys) *pb.TxnRequest { return kvtest.DeleteTxn(k.shared, k.shared+"z") },
	} {
		for _, c := range []struct{ members, full int }{{1, 0}, {2, 0}, {2, 1}} {
			t.Run(fmt.Sprintf("%s,members=%d,full=%d", name, c.members, c.full), func(t *testing.T) {
				fakemeta.Run(t, c.members, func(t *testing.T, w fakemeta.World) {
					k := keys{shared: w.Key(c.full, 0), other: w.Key(c.members-1-c.full, 1)}
					k.unchanged = []*pb.Compare{request.ModIs([]byte(k.shared), w.Put(k.shared, "old"))}
					var requests atomic.Int64
					w.Gates[c.full].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
						if etcdfake.Writes(req) {
							requests.Add(1)
						}
						time.Sleep(time.Millisecond)
						return do()
					})
					w.Cluster.Members[c.full].SetFull(true)
					began := time.Now()
					var calls sync.WaitGroup
					for range callers {
						calls.Go(func() {
							_, err := w.Writes.Do(t.Context(), load(k))
							assert.ErrorIs(t, err, rpctypes.ErrGRPCNoSpace)
						})
					}
					calls.Wait()
					t.Logf("%d requests in %v", requests.Load(), time.Since(began))
					require.LessOrEqual(t, requests.Load(), int64(8))
					require.LessOrEqual(t, time.Since(began), 20*time.Millisecond, "in simulated time; a request takes a millisecond")

					w.Cluster.Members[c.full].SetFull(false)
					resp, err := w.Writes.Do(t.Context(), load(k))
					require.NoError(t, err, "a refusal from before a call must not fail the call")
					require.True(t, resp.Succeeded)
				})
			})
		}
	}
}
