package crosstxn_test

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// As in etcd, a transaction that writes nothing takes no revision, even in a batch.
func TestBatchedTransactionsWhoseComparesFailTakeNoRevision(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		before := w.Put(w.Key(0, 0), "v")
		for _, gate := range w.Gates {
			gate.Set(etcdfake.Faults{MaxDelay: time.Millisecond}.Interceptor(t))
		}
		const writers = 12
		var callers sync.WaitGroup
		for i := range 2 * writers {
			a, b := fmt.Sprint(w.Key(0, i%8), i), fmt.Sprint(w.Key(1, i%8), i)
			req := kvtest.Txn(kvtest.Put(a, "v"), kvtest.Put(b, "v"))
			req.Compare = []*pb.Compare{request.ModIs([]byte(a), int64(i%2))}
			callers.Go(func() {
				resp, err := w.Writes.Do(t.Context(), req)
				assert.NoError(t, err)
				assert.Equal(t, i%2 == 0, resp.GetSucceeded())
				if !resp.GetSucceeded() {
					assert.Empty(t, resp.GetResponses())
				}
			})
		}
		callers.Wait()
		require.Equal(t, before+writers+1, w.Put(w.Key(0, 0), "v"))
	})
}

func TestARangeDeleteAcrossMembersDropsLeaseEntries(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		id, _, err := new(lease.Call).Grant(t.Context(), w.Leases, 0, 600)
		require.NoError(t, err)
		hasEntry := func(i int) bool {
			return slices.Contains(w.Cluster.Members[i].Keys(), string(format.AttachedKey(id, []byte(w.Key(i, 0)))))
		}
		for i := range 2 {
			fakemeta.Do(t, w.Engine, kvtest.Txn(request.Put(&pb.PutRequest{Key: []byte(w.Key(i, 0)), Lease: id})))
			require.True(t, hasEntry(i))
		}
		fakemeta.Do(t, w.Engine, kvtest.Txn(request.Delete(&pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})))
		require.Eventually(t, func() bool { return !hasEntry(0) && !hasEntry(1) }, time.Minute, time.Second)
	})
}
