package clock

import (
	"context"
	"encoding/json"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// keyClosed holds a closedRecord. It is not among the clock's own records, where
// earlier releases would take it for a digit.
const keyClosed = Prefix + "closed"

// closedRecord holds a revision that some process has closed. It counts only for
// the incarnation with that nonce.
type closedRecord struct {
	Nonce    string `json:"nonce"`
	Revision int64  `json:"revision"`
}

// RecordClosed stores a revision that this process has closed on all members, for
// processes that start while one of them is full.
func (c *Clock) RecordClosed(ctx context.Context, rev int64) error {
	in := c.epoch.Load()
	_, err := c.exchange(ctx, &pb.TxnRequest{
		Compare: in.sameEpoch,
		Success: []*pb.RequestOp{put(keyClosed, mustMarshal(closedRecord{Nonce: in.rec.Nonce, Revision: rev}))},
	})
	return err
}

// RecordedClosed returns the revision that any process has last passed to
// RecordClosed, or 0.
func (c *Clock) RecordedClosed(ctx context.Context) (int64, error) {
	resp, err := c.exchange(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{request.Get(keyClosed)}})
	if err != nil {
		return 0, err
	}
	var r closedRecord
	for _, kv := range resp.Responses[0].GetResponseRange().GetKvs() {
		if err := json.Unmarshal(kv.Value, &r); err != nil {
			return 0, fmt.Errorf("%w: coordinator's %q: %w", format.ErrMalformed, kv.Key, err)
		}
	}
	if r.Nonce != c.epoch.Load().rec.Nonce {
		return 0, nil
	}
	return r.Revision, nil
}
