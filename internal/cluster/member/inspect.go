package member

import (
	"bytes"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Inspection is the result of a linearizable read of a key, together with the
// member's fence and lock, and the record of the key's slot.
type Inspection struct {
	Key    *pb.RangeResponse // in stored form
	Epoch  int64             // the member's epoch
	Lock   []byte            // the lock on the whole member; nil if it is free
	fence  int64
	slot   []byte
	noSlot bool // the slot was not read
}

// SeenAbove reports whether the member may have deleted the key at a stamp
// above rev, or the key's slot is locked. If the slot was not read, it reports
// whether the key is absent.
func (g *Inspection) SeenAbove(rev int64) bool {
	if g.noSlot {
		return len(g.Key.GetKvs()) == 0
	}
	return g.fence > rev || bytes.Compare(g.slot, format.Number(rev)) > 0
}

// NoSlot makes Inspect skip the slot's record.
const NoSlot = -1

// inspectRequest is a key with its slot.
type inspectRequest struct {
	key  []byte
	slot int
}

// A batch of inspections reads inspectFixedOps records, plus up to
// inspectOpsPerKey for each key.
const inspectFixedOps, inspectOpsPerKey = 2, 2

type inspectBatcher = syncutil.Batcher[inspectRequest, *Inspection]

func (m *Member) newInspectBatcher() *inspectBatcher {
	return syncutil.NewBatcher(syncutil.BatcherConfig[inspectRequest, *Inspection]{
		Stopper:     m.Stopper,
		Timeout:     m.Timeout,
		MaxInFlight: maxUnbatchedReads,
		MaxCalls:    max((min(maxBatchReads, m.MaxTxnOps)-inspectFixedOps)/inspectOpsPerKey, 1),
		Size:        func(g *Inspection) int { return proto.Size(g.Key) },
		TargetBytes: targetBatchBytes,
		SendOne: func(ctx context.Context, q inspectRequest) (*Inspection, error) {
			gs, err := m.inspect(ctx, []inspectRequest{q})
			if err != nil {
				return nil, err
			}
			return gs[0], nil
		},
		SendBatch: m.inspect,
	})
}

// Inspect reads a key and its slot's record linearizably. Concurrent calls may
// share a request.
func (m *Member) Inspect(ctx context.Context, key []byte, slot int) (*Inspection, error) {
	return m.inspections.Do(ctx, inspectRequest{key, slot})
}

func (m *Member) inspect(ctx context.Context, qs []inspectRequest) ([]*Inspection, error) {
	txn := &pb.TxnRequest{Success: make([]*pb.RequestOp, 0, inspectFixedOps+inspectOpsPerKey*len(qs))}
	for _, name := range []string{format.KeyFence, format.KeyLock} {
		txn.Success = append(txn.Success, request.Range(&pb.RangeRequest{Key: []byte(name)}))
	}
	for _, q := range qs {
		txn.Success = append(txn.Success, request.Range(&pb.RangeRequest{Key: q.key}))
		if q.slot != NoSlot {
			txn.Success = append(txn.Success, request.Range(&pb.RangeRequest{Key: format.SlotKey(q.slot)}))
		}
	}
	resp, err := m.Txn(ctx, txn)
	if err != nil {
		return nil, err
	}
	value := func(i int) []byte {
		for _, kv := range resp.Responses[i].GetResponseRange().GetKvs() {
			return kv.Value
		}
		return nil
	}
	epoch, fence, err := format.ParsePair(value(0))
	if err != nil {
		return nil, err
	}
	gs, at := make([]*Inspection, len(qs)), inspectFixedOps
	for i, q := range qs {
		gs[i] = &Inspection{
			Key:    resp.Responses[at].GetResponseRange(),
			Epoch:  epoch,
			Lock:   value(1),
			fence:  fence,
			noSlot: q.slot == NoSlot,
		}
		if at++; !gs[i].noSlot {
			gs[i].slot = value(at)
			at++
		}
	}
	return gs, nil
}
