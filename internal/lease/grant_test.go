package lease

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// Concurrent grants share requests, with the same results as separate ones. Of
// two grants of one ID, exactly one succeeds.
func TestGrantsShareRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 3)
		var mu sync.Mutex
		txns := 0
		via := func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if _, txn := req.(*pb.TxnRequest); txn && etcdfake.Writes(req) {
				mu.Lock()
				txns++
				mu.Unlock()
			}
			time.Sleep(time.Millisecond)
			return do()
		}
		l := w.open(via, func(c *Config) { c.KV = w.coordinator.Client(via) })
		var wg sync.WaitGroup
		ids := map[int64]int{}
		exist := 0
		for i := range 200 {
			wg.Go(func() {
				wanted := int64(7)
				if i > 1 {
					wanted = 0 // any ID
				}
				id, ttl, err := l.Grant(t.Context(), wanted, 100)
				mu.Lock()
				defer mu.Unlock()
				if err != nil {
					require.ErrorIs(t, err, rpctypes.ErrGRPCLeaseExist)
					exist++
					return
				}
				require.EqualValues(t, 100, ttl)
				ids[id]++
			})
		}
		wg.Wait()
		require.Len(t, ids, 200-exist)
		for id := range ids {
			require.Equal(t, 3, w.records(id))
		}
		require.Equal(t, 1, exist)
		require.Equal(t, len(ids), w.sentinels())
		// A batch that contains both grants of one ID is retried grant by
		// grant, and so are its writes to the members.
		require.Less(t, txns, 4*200/2, "most transactions share a request")
		l.Close()
	})
}

// Another process reaps the leases after the granting process has stopped.
func TestLeasesGrantedAtOnceAreReaped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const leases = 50
		w := newLeaseHarness(t, 2)
		other := w.open(nil)
		w.follow(other)
		other.Run()
		l := w.open(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			time.Sleep(time.Millisecond)
			return do()
		})
		var wg sync.WaitGroup
		for id := range int64(leases) {
			wg.Go(func() {
				_, _, err := l.Grant(t.Context(), 1+id, 60)
				require.NoError(t, err)
			})
		}
		wg.Wait()
		l.Close()
		for id := range int64(leases) {
			rec, ok := l.Cache().Live(1 + id)
			require.True(t, ok)
			w.timers.expire(rec.Grant)
		}
		time.Sleep(reconcileInterval + time.Second)
		for id := range int64(leases) {
			require.Zero(t, w.records(1+id))
		}
	})
}
