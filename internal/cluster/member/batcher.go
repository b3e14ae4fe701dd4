package member

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// maxUnbatchedReads is how many single-key reads may be in flight to a
	// member as separate requests.
	maxUnbatchedReads = 2
	// maxBatchReads limits the keys in one batched read. The member's
	// --max-txn-ops limits them too.
	maxBatchReads = 64
	// targetBatchBytes is the target size of the response to a batched read.
	targetBatchBytes = 1 << 20
)

type readBatcher = syncutil.Batcher[*pb.RangeRequest, *pb.RangeResponse]

// newPointReads returns the batcher for single-key reads. A batch is a
// serializable transaction of ranges, each at its own revision. One range can
// fail the whole batch, for example if it is compacted.
//
// If the server has not reached one of the revisions, the whole batch is
// repeated linearizably. Repeating each read by itself would take as many
// sequential requests.
func (m *Member) newPointReads() *readBatcher {
	return m.newReadBatcher(m.RangeAt, m.RangesAt)
}

// newLinearizableReads returns a batcher for linearizable single-key reads.
func (m *Member) newLinearizableReads() *readBatcher {
	return m.newReadBatcher(m.RangeLinearizable, func(ctx context.Context, reqs []*pb.RangeRequest) ([]*pb.RangeResponse, error) {
		return m.readBatch(ctx, reqs, true)
	})
}

func (m *Member) newReadBatcher(
	readOne func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error), readMany func(context.Context, []*pb.RangeRequest) ([]*pb.RangeResponse, error),
) *readBatcher {
	return syncutil.NewBatcher(syncutil.BatcherConfig[*pb.RangeRequest, *pb.RangeResponse]{
		Stopper:     m.Stopper,
		Timeout:     m.Timeout,
		MaxInFlight: maxUnbatchedReads,
		MaxCalls:    min(maxBatchReads, m.MaxTxnOps),
		Size:        func(r *pb.RangeResponse) int { return proto.Size(r) },
		TargetBytes: targetBatchBytes,
		SendOne:     readOne,
		SendBatch:   readMany,
		// A compaction fails the whole batch. Sequential retries would take a round trip for each read.
		ConcurrentRetries: true,
	})
}

// ReadPoint is RangeAt for one key. Concurrent calls may share a request.
func (m *Member) ReadPoint(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if ctx.Value(bulkKey{}) != nil {
		return m.bulk.Do(ctx, req)
	}
	return m.points.Do(ctx, req)
}

type bulkKey struct{}

// InBulk returns a context for a caller that makes many calls of ReadPoint at once. Such
// calls have a queue of their own, so that a single get does not wait behind them. Behind
// four transactions that each get 128 values of 100 kB, it would wait for 20 round trips.
func InBulk(ctx context.Context) context.Context { return context.WithValue(ctx, bulkKey{}, true) }

// ReadLinearizable is like ReadPoint, but the response header has a revision
// that was current on the member at some time during the call.
func (m *Member) ReadLinearizable(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	return m.linearizable.Do(ctx, req)
}

// RangeLinearizable reads a range linearizably. The response header has a
// revision that was current during the call, even if req reads an older one.
func (m *Member) RangeLinearizable(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	ctx, cancel := m.Stopper.WithContext(ctx)
	defer cancel()
	return m.rangeLinearizable(ctx, req)
}

// readBatch reads several keys in one transaction. If all ranges are
// serializable, etcd may serve them from a lagging server.
func (m *Member) readBatch(
	ctx context.Context, reqs []*pb.RangeRequest, linearizable bool,
) ([]*pb.RangeResponse, error) {
	txn := &pb.TxnRequest{Success: make([]*pb.RequestOp, len(reqs))}
	for i, r := range reqs {
		r.Serializable = !linearizable
		txn.Success[i] = request.Range(r)
	}
	resp, err := m.Txn(ctx, txn)
	if err != nil {
		return nil, err
	}
	resps := make([]*pb.RangeResponse, len(reqs))
	for i := range resps {
		resps[i] = resp.Responses[i].GetResponseRange()
		resps[i].Header = resp.Header
	}
	return resps, nil
}
