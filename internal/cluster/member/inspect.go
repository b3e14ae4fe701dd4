package member

import (
	"bytes"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Inspection is the result of a linearizable read of a key, together with the
// member's fence and lock, and the record of the key's slot.
type Glance struct {
	Key   *pb.RangeResponse // in stored form
	Epoch int64             // the member's epoch
	Lock  []byte            // the lock on the whole member; nil if it is free
	fence int64
	slot  []byte
	brief bool // the slot was not read
}

// SeenAbove reports whether the member may have deleted the key at a stamp
// above rev, or the key's slot is locked. If the slot was not read, it reports
// whether the key is absent.
func (g *Glance) SeenAbove(rev int64) bool {
	if g.brief {
		return len(g.Key.GetKvs()) == 0
	}
	return g.fence > rev || bytes.Compare(g.slot, format.Number(rev)) > 0
}

// NoSlot makes Inspect skip the slot's record.
const NoSlot = -1

// inspectRequest is a key with its slot.
type glanced struct {
	key  []byte
	slot int
}

// A batch of inspections reads inspectFixedOps records, plus up to
// inspectOpsPerKey for each key.
const glanceFrame, glanceEach = 2, 2

type glances = syncutil.Batcher[glanced, *Glance]

func (m *Member) newGlances() *glances {
	return syncutil.NewBatcher(syncutil.BatcherConfig[glanced, *Glance]{
		Life: m.Life, Timeout: m.Timeout, Lone: loneReads, Most: max((min(sharedReads, m.MaxTxnOps)-glanceFrame)/glanceEach, 1),
		Size: func(g *Glance) int { return proto.Size(g.Key) }, Bytes: sharedBytes,
		Alone: func(ctx context.Context, q glanced) (*Glance, error) {
			gs, err := m.glance(ctx, []glanced{q})
			if err != nil {
				return nil, err
			}
			return gs[0], nil
		},
		Together: m.glance,
	})
}

// Inspect reads a key and its slot's record linearizably. Concurrent calls may
// share a request.
func (m *Member) Glance(ctx context.Context, key []byte, slot int) (*Glance, error) {
	return m.glances.Do(ctx, glanced{key, slot})
}

func (m *Member) glance(ctx context.Context, qs []glanced) ([]*Glance, error) {
	txn := &pb.TxnRequest{Success: make([]*pb.RequestOp, 0, glanceFrame+glanceEach*len(qs))}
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
	gs, at := make([]*Glance, len(qs)), glanceFrame
	for i, q := range qs {
		gs[i] = &Glance{Key: resp.Responses[at].GetResponseRange(), Epoch: epoch, Lock: value(1), fence: fence, brief: q.slot == NoSlot}
		if at++; !gs[i].brief {
			gs[i].slot = value(at)
			at++
		}
	}
	return gs, nil
}
