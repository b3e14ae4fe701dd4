package clock

import (
	"bytes"
	"context"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// keyClosed is the coordinator's key that stores a closed revision: a revision up to which some
// process knows the outcome of every stamp. Its value is the nonce of the coordinator's
// incarnation, followed by the revision. The key is outside clockPrefix, because earlier releases
// would mistake it for a digit of the clock there.
const keyClosed = Prefix + "closed"

// closedValue returns the value that stores rev at keyClosed. The values of one incarnation sort
// by revision.
func (in *epochState) closedValue(rev int64) []byte {
	return append([]byte(in.rec.Nonce), format.Number(rev)...)
}

// RecordClosed stores on the coordinator that this process knows the outcome of every stamp up to
// rev, on all members. It never lowers the stored revision.
//
// A process that starts while a member is full cannot close stamps by raising that member's fence,
// and a compaction may have discarded their marks. Such a process relies on the stored revision
// instead (RecordedClosed).
func (c *Clock) RecordClosed(ctx context.Context, rev int64) error {
	in := c.epoch.Load()
	key := []byte(keyClosed)
	raise := &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueAbove(key, in.closedValue(rev)), request.ValueBelow(key, in.closedValue(math.MaxInt64))},
		Failure: []*pb.RequestOp{request.Set(keyClosed, in.closedValue(rev))},
	}
	_, err := c.exchange(ctx, &pb.TxnRequest{Compare: in.sameEpoch, Success: []*pb.RequestOp{request.Txn(raise)}})
	return err
}

// RecordedClosed returns the highest revision that any process has passed to
// RecordClosed, or 0.
func (c *Clock) RecordedClosed(ctx context.Context) (int64, error) {
	resp, err := c.exchange(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{request.Get(keyClosed)}})
	if err != nil {
		return 0, err
	}
	for _, kv := range resp.Responses[0].GetResponseRange().GetKvs() {
		if rev, ok := bytes.CutPrefix(kv.Value, []byte(c.epoch.Load().rec.Nonce)); ok {
			return format.ParseNumber(rev)
		}
	}
	return 0, nil
}
