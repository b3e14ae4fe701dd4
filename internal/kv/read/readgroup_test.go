package read_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

const roundTrip = time.Millisecond

// txnCost sends a transaction of n operations to one member. It returns the sequential
// round trips, and the most requests that the member had in flight.
func txnCost(t *testing.T, n int, op func(key string) *pb.RequestOp) (trips int, concurrent int64) {
	fakemeta.Run(t, 1, func(t *testing.T, w fakemeta.World) {
		txn := kvtest.Txn()
		for i := range n {
			key := fmt.Sprintf("k/%03d", i)
			w.Put(key, "v")
			txn.Success = append(txn.Success, op(key))
		}
		synctest.Wait()
		var inFlight atomic.Int64
		var most syncutil.Watermark
		w.Gates[0].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			most.Raise(inFlight.Add(1))
			defer inFlight.Add(-1)
			time.Sleep(roundTrip)
			return do()
		})
		began := time.Now()
		resp, err := w.Writes.Do(t.Context(), txn)
		require.NoError(t, err)
		for i, r := range resp.Responses {
			require.Equal(t, txn.Success[i].GetRequestRange().Key, r.GetResponseRange().Kvs[0].Key)
		}
		trips = int(time.Since(began) / roundTrip)
		concurrent = most.Load()
	})
	return trips, concurrent
}

func TestGetsOfATransactionShareTheirRoundTrips(t *testing.T) {
	trips, _ := txnCost(t, 128, func(key string) *pb.RequestOp { return kvtest.Get(key, "") })
	require.LessOrEqual(t, trips, 3)
}

// The member responds to none of the transactions' reads, which fill every request that may be in flight.
func TestAGetDoesNotQueueBehindTheGetsOfLargeTransactions(t *testing.T) {
	fakemeta.Run(t, 1, func(t *testing.T, w fakemeta.World) {
		txn := kvtest.Txn()
		for i := range 128 {
			txn.Success = append(txn.Success, kvtest.Get(fmt.Sprint("bulk/", i), ""))
		}
		w.Put("single", "v")
		synctest.Wait()
		thaw := w.Gates[0].Freeze(func(req proto.Message) bool { return strings.Contains(fmt.Sprint(req), "bulk/") })
		var txns sync.WaitGroup
		for range 4 {
			txns.Go(func() {
				_, err := w.Writes.Do(t.Context(), txn)
				assert.NoError(t, err)
			})
		}
		synctest.Wait()
		began := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		resp, err := w.Writes.Do(ctx, kvtest.Txn(kvtest.Get("single", "")))
		assert.NoError(t, err)
		assert.Len(t, resp.GetResponses(), 1)
		assert.Zero(t, time.Since(began))
		thaw()
		txns.Wait()
	})
}

func TestATransactionReadsFewRangesAtOnce(t *testing.T) {
	_, concurrent := txnCost(t, 128, func(key string) *pb.RequestOp { return kvtest.Get(key, key+"z") })
	require.EqualValues(t, 16, concurrent)
}
