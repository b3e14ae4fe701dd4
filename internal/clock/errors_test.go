package clock_test

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
)

func TestASuspensionLeavesAForeignClockAlone(t *testing.T) {
	w, ctx := newClockHarness(t, 1), testContext(t)
	w.open(nil).Close()
	s := &clock.Suspension{Coordinator: w.coordinator.Client(nil), ClusterID: clusterID + 1}
	standing, err := clock.ReadCoordinatorState(ctx, s.Coordinator)
	require.NoError(t, err)
	before := w.coordinator.Revision()
	require.ErrorAs(t, s.Begin(ctx, &standing), new(*clock.ForeignCoordinatorError))
	require.Equal(t, before, w.coordinator.Revision())
}

// Whichever request of a rebuild reads a malformed fence, the rebuild says so.
func TestARebuildReportsAMalformedFence(t *testing.T) {
	for n := int64(1); ; n++ {
		w := newClockHarness(t, 1)
		var reads atomic.Int64
		c := clock.New(w.config(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			resp, err := do()
			resp = proto.Clone(resp)
			txn, _ := resp.(*pb.TxnResponse)
			for _, r := range txn.GetResponses() {
				for _, kv := range r.GetResponseRange().GetKvs() {
					if string(kv.Key) == format.KeyFence && reads.Add(1) == n {
						kv.Value = []byte("x")
					}
				}
			}
			return resp, err
		}))
		err := c.Open(testContext(t))
		c.Close()
		if reads.Load() < n {
			require.NoError(t, err)
			require.NotZero(t, reads.Load())
			return
		}
		require.ErrorIs(t, err, format.ErrMalformed, "read %d", n)
	}
}
