package read_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A get reads its key without waiting for the clock. Another process then writes. The
// get returns the state at the clock's revision, and reads again only if that differs.
func TestSpeculativeGetIsKeptUnlessItsKeyWasWritten(t *testing.T) {
	both := func(a, b string) *pb.TxnRequest { return kvtest.Txn(kvtest.Put(a, "new"), kvtest.Put(b, "new")) }
	for name, tt := range map[string]struct {
		write func(w *world) *pb.TxnRequest
		want  []string
	}{
		"a key of its member":      {func(w *world) *pb.TxnRequest { return kvtest.PutTxn(w.Key(0, 0)+"x", "new") }, []string{"old"}},
		"keys of both members":     {func(w *world) *pb.TxnRequest { return both(w.Key(0, 1), w.Key(1, 0)) }, []string{"old"}},
		"its key":                  {func(w *world) *pb.TxnRequest { return kvtest.PutTxn(w.Key(0, 0), "new") }, []string{"new"}},
		"its key, across members":  {func(w *world) *pb.TxnRequest { return both(w.Key(1, 0), w.Key(0, 0)) }, []string{"new"}},
		"a delete of its key":      {func(w *world) *pb.TxnRequest { return kvtest.DeleteTxn(w.Key(0, 0), "") }, nil},
		"a delete of all the keys": {func(*world) *pb.TxnRequest { return kvtest.DeleteTxn("k", "l") }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, w *world) {
				key, other := w.Key(0, 0), w.OpenWithGate(new(fakemeta.Gate))
				w.Put(key, "old")
				synctest.Wait()
				var requests atomic.Int32
				w.Gates[0].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					requests.Add(1)
					return do()
				})
				thaw := w.Cluster.Clock.Freeze(nil)
				asked := w.startRange(get(key))
				require.EqualValues(t, 1, requests.Load(), "the get has not speculated")
				rev := fakemeta.Do(t, other, tt.write(w))
				thaw()

				got := <-asked
				require.Equal(t, tt.want, got.values(t))
				require.Equal(t, rev, got.Header.Revision)
				if len(tt.want) == 1 && tt.want[0] == "old" {
					require.EqualValues(t, 1, requests.Load(), "the get has read again")
				}
			})
		})
	}
}

// Another process puts one key and deletes another while a transaction of many gets
// waits for the clock.
func TestSpeculativeTransactionRereadsOnlyWrittenKeys(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		const gets = 40
		key := func(i int) string { return fmt.Sprint(w.Key(0, 0), i) }
		other, txn := w.OpenWithGate(new(fakemeta.Gate)), kvtest.Txn()
		want := make([][]string, gets)
		for i := range gets {
			w.Put(key(i), "old")
			want[i] = []string{"old"}
			txn.Success = append(txn.Success, kvtest.Get(key(i), ""))
		}
		synctest.Wait()
		var reads atomic.Int64
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if batch, ok := req.(*pb.TxnRequest); ok {
				reads.Add(int64(len(batch.Success)))
			} else {
				reads.Add(1)
			}
			return do()
		})
		thaw := w.Cluster.Clock.Freeze(nil)
		done := make(chan *pb.TxnResponse)
		go func() {
			resp, err := w.Writes.Do(t.Context(), txn)
			assert.NoError(t, err)
			done <- resp
		}()
		synctest.Wait()
		require.EqualValues(t, gets, reads.Load(), "the transaction has not speculated")
		rev := fakemeta.Do(t, other, kvtest.Txn(kvtest.Put(key(7), "new"), kvtest.Delete(key(8), "")))
		want[7], want[8] = []string{"new"}, nil
		thaw()

		resp := <-done
		require.Equal(t, rev, resp.Header.Revision)
		for i, r := range resp.Responses {
			require.Equal(t, want[i], rangeResult{RangeResponse: r.GetResponseRange()}.values(t), "key %d", i)
		}
		require.LessOrEqual(t, reads.Load(), int64(gets+2))
	})
}
