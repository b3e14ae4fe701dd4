package mergedlog

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
)

// A batch raises a shared slot clock even if the delete with the highest stamp
// is rejected. After compaction, the clock can only prove that a delete failed.
func TestSharedSlotClockDoesNotProveCommit(t *testing.T) {
	const epoch, stamp, compacted = 1, 8, 20
	slot := format.SlotKey(0)
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: slot}}}}}
	outcome := func(slotClock int64) (Outcome, error) {
		d := NewInDoubtWrites(1, logmodel.SlotOf)
		d.Reached(0, 5)
		d.Track(0, epoch, Sent{Stamp: stamp, Txn: txn, SharesClock: true})
		log := New(Config{Members: 1, SlotOf: logmodel.SlotOf, InDoubt: d})
		log.Open(0, MemberState{Rev: compacted, Epoch: epoch, Fence: 100})
		d.ObserveState(0, compacted, []*mvccpb.KeyValue{
			{Key: []byte(format.KeyFence), Value: format.Pair(epoch, 5)},
			{Key: []byte(format.KeyClock), Value: format.ClockRecord{Epoch: epoch, Highest: stamp + 1}.Value()},
			{Key: slot, Value: format.Number(slotClock), ModRevision: 7},
		})
		ctx, cancel := testContext()
		defer cancel()
		return d.Outcome(ctx, 0, epoch, stamp)
	}

	_, err := outcome(stamp)
	require.ErrorIs(t, err, ErrForgotten)

	out, err := outcome(stamp - 1)
	require.NoError(t, err)
	require.Equal(t, Dead, out.Kind)
}
