package crosstxn_test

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
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Large transactions share requests even when two processes conflict on locks.
// Each commits atomically, at its own revision.
func TestLargeTransactionsAreBatched(t *testing.T) {
	const writers, rounds, keys = 8, 4, 100
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		processes := []*engine.Engine{w.Engine, w.Open()}
		var requests atomic.Int64
		for _, g := range w.Gates {
			g.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if etcdfake.Writes(req) {
					requests.Add(1)
				}
				time.Sleep(10 * time.Millisecond)
				return do()
			})
		}
		prefixes := []string{w.Key(0, 0), w.Key(1, 0)}
		var revisions sync.Map // by the transaction's value
		var all sync.WaitGroup
		for writer := range len(processes) * writers {
			all.Go(func() {
				for round := range rounds {
					req, value := &pb.TxnRequest{}, fmt.Sprint(writer, "-", round)
					for i := range keys {
						req.Success = append(req.Success, kvtest.Put(fmt.Sprint(prefixes[i%2], value, "-", i), value))
					}
					resp, err := processes[writer%2].Writes.Do(t.Context(), req)
					if assert.NoError(t, err) {
						revisions.Store(value, resp.Header.Revision)
					}
				}
			})
		}
		all.Wait()
		txns := len(processes) * writers * rounds
		t.Logf("%d requests for %d transactions", requests.Load(), txns) // it depends on scheduling
		require.Less(t, int(requests.Load()), 3*txns, "one that runs alone needs at least four")

		list, err := w.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
		require.NoError(t, err)
		perRevision := map[int64]int{}
		for _, kv := range list.Kvs {
			rev, _ := revisions.Load(string(kv.Value))
			require.Equal(t, rev, kv.ModRevision)
			perRevision[kv.ModRevision]++
		}
		require.Len(t, perRevision, txns)
		for _, n := range perRevision {
			require.Equal(t, keys, n)
		}
	})
}
