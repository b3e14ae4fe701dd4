package member

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// loneReads is how many reads of single keys may be out to one member as requests of their own.
	loneReads = 2
	// sharedReads bounds the keys that travel in one request, as the member's max-txn-ops does.
	sharedReads = 64
	// sharedBytes is what the answer to one request aims at.
	sharedBytes = 1 << 20
)

type points = syncutil.Batcher[*pb.RangeRequest, *pb.RangeResponse]

// newPoints makes the reads of single keys. Those that share a request are a serializable transaction of ranges, each at its own revision.
// One of them (a compaction) may fail all. Where the server lags behind one, as it does behind the latest, all are read linearizably: one by one
// they would take as many requests in a row.
func (m *Member) newPoints() *points {
	return m.sharing(m.RangeAt, func(ctx context.Context, reqs []*pb.RangeRequest) ([]*pb.RangeResponse, error) {
		resps, err := m.pointsAt(ctx, reqs, false)
		if errors.Is(err, rpctypes.ErrGRPCFutureRev) {
			resps, err = m.pointsAt(ctx, reqs, true)
		}
		return resps, err
	})
}

// newPresent makes those that tell where the member is.
func (m *Member) newPresent() *points {
	return m.sharing(m.RangeNow, func(ctx context.Context, reqs []*pb.RangeRequest) ([]*pb.RangeResponse, error) {
		return m.pointsAt(ctx, reqs, true)
	})
}

func (m *Member) sharing(
	alone func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error), together func(context.Context, []*pb.RangeRequest) ([]*pb.RangeResponse, error),
) *points {
	return syncutil.NewBatcher(syncutil.BatcherConfig[*pb.RangeRequest, *pb.RangeResponse]{
		Life: m.Life, Timeout: m.Timeout, Lone: loneReads, Most: min(sharedReads, m.MaxTxnOps),
		Size: func(r *pb.RangeResponse) int { return proto.Size(r) }, Bytes: sharedBytes,
		Alone: alone, Together: together,
	})
}

// ReadPoint is RangeAt for one key, where many are read at once: requests may share one.
func (m *Member) ReadPoint(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	return m.points.Do(ctx, req)
}

// ReadPresent is ReadPoint where the member's revision in the answer's header counts as well: it is that of a moment after the call.
func (m *Member) ReadPresent(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	return m.present.Do(ctx, req)
}

// RangeNow reads a range linearizably: the revision in the answer's header is one that the member had after the call, also where an older one is read.
func (m *Member) RangeNow(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	ctx, cancel := m.Life.WithContext(ctx)
	defer cancel()
	return m.rangeNow(ctx, req)
}

// pointsAt reads several keys by one transaction. etcd answers one of which all ranges are serializable off a server that may lag.
func (m *Member) pointsAt(ctx context.Context, reqs []*pb.RangeRequest, present bool) ([]*pb.RangeResponse, error) {
	txn := &pb.TxnRequest{Success: make([]*pb.RequestOp, len(reqs))}
	for i, r := range reqs {
		r.Serializable = !present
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
