package translate

import (
	"bytes"
	"slices"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/manifest"
	"github.com/metaetcd/metaetcd/internal/record"
	"github.com/metaetcd/metaetcd/internal/request"
)

// Free is a run for which nothing is locked: its process occupies the members, and sends nothing else that touches the same slots.
// What it does on the primary decides it. Nothing can refuse the other parts then.
type Free struct {
	Decision *Guarded // for a batch to the primary
	Parts    []FreePart
	Results  []Result // of the run's writes; what they replaced or removed is not in them
}

// FreePart is what a member has to take of a transaction without locks.
type FreePart struct {
	Member  int
	Guarded *Guarded       // for a batch, of the process that has decided the transaction
	Txn     *pb.TxnRequest // as it is in the decision: it takes effect once, however often and by whomever it is sent; see UnderLocks
}

// DecideFree builds what lands when a simple run is decided at a stamp, without locks. index is the decision's in its member transaction. closed is a
// revision that the sender knows to be closed. sole is the batch's, or nil. States that are Own must be exact. It fails as Decide does, and with ErrStale.
func (x *Cross) DecideFree(run *Run, id record.TxnID, stamp, epoch, closed int64, index int, sole *Sole) (*Free, error) {
	parts, results := x.parts([]*Run{run}, stamp)
	at := landing{first: stamp, last: stamp, epoch: epoch, closed: closed, slotOf: x.ring.Slot, shares: make([]manifest.Share, 0, len(parts))}
	for i := range parts {
		at.add(x.ring.Number(parts[i].share.Member))
	}
	f := &Free{Results: results[0]}
	d := &record.Decided{ID: id, Stamp: stamp}
	for i := range parts {
		g := parts[i].unlocked(at, i)
		if i == 0 {
			f.Decision = g
			continue
		}
		g.Txn.Compare = []*pb.Compare{x.onceOnly(g, parts[i].share)}
		txn := parts[i].stored(g, at)
		if cost(txn) > parts[i].share.maxOps {
			return nil, rpctypes.ErrGRPCTooManyOps
		}
		raw, err := request.MarshalTxn(txn)
		if err != nil {
			return nil, err
		}
		f.Parts = append(f.Parts, FreePart{parts[i].share.Member, g, txn})
		d.Parts = append(d.Parts, record.DecidedPart{Member: x.ring.Number(parts[i].share.Member), Txn: raw})
	}
	g := f.Decision
	g.index = index
	for _, k := range parts[0].share.Keys {
		st := x.State(k)
		if sole != nil && st.Own && st.KV.GetModRevision() < stamp { // as for the other parts; what had to be read stays pinned
			continue
		}
		var err error
		if g.Txn.Compare, err = x.plan.pin(g.Txn.Compare, k, st, stamp, record.Number(stamp)); err != nil {
			return nil, err
		}
	}
	if len(parts) == 1 {
		g.Part = nil
		return f, nil
	}
	g.Decides = d
	if sole == nil { // who gives it up writes a manifest
		g.Txn.Compare = append(g.Txn.Compare, request.CreateIs(record.TxnKey(id), 0))
	}
	return f, nil
}

// Decisions is a record of decisions that have landed together.
type Decisions struct {
	ID   record.TxnID // whose name it has
	put  *pb.RequestOp
	left atomic.Int64
}

// Done takes notice that all parts of one of them have landed. It reports whether that was the last: then the record is of no use any more.
func (d *Decisions) Done() bool { return d.left.Add(-1) == 0 }

// decide puts the decisions of operations into one record. They must have some.
func decide(gs ...*Guarded) *pb.RequestOp {
	first := gs[0].Decides
	in := &Decisions{ID: first.ID}
	in.left.Store(int64(len(gs)))
	d := record.Decision{Stamp: first.Stamp, Parts: first.Parts, With: make([]record.Decided, 0, len(gs)-1)}
	for i, g := range gs {
		if g.In = in; i > 0 {
			d.With = append(d.With, *g.Decides)
		}
	}
	in.put = request.Put(&pb.PutRequest{Key: record.TxnKey(first.ID), Value: d.Value()})
	return in.put
}

// unlocked is a part as an operation of a batch, without guards. A key that is put has the stamp in its header; the slots of others get it as their
// clock.
func (p *part) unlocked(at landing, index int) *Guarded {
	x := &struct { // as in Guard
		Guarded
		txn  pb.TxnRequest
		part manifest.Part
	}{}
	x.txn.Success, x.part = slices.Clip(p.ops), manifest.Part{Index: index, Shares: at.shares}
	g := &x.Guarded
	g.Stamp, g.Txn, g.Part, g.Below, g.keys = at.first, &x.txn, &x.part, p.share.Slots, p.share.Keys
	if len(p.names) > 0 {
		g.Names = manifest.Fit(p.names[0], at.slotOf)
	}
	var set finder[int]
	for _, k := range p.share.Keys { // of a simple run, they are few
		if !slices.ContainsFunc(p.ops, func(op *pb.RequestOp) bool { return bytes.Equal(op.GetRequestPut().GetKey(), k) }) {
			set.find(at.slotOf(k))
		}
	}
	for _, s := range set.names {
		g.setClock(s)
	}
	return g
}

func (g *Guarded) setClock(slot int) {
	g.Slots = append(g.Slots, slot)
	g.Txn.Success = append(g.Txn.Success, request.Put(&pb.PutRequest{Key: record.SlotKey(slot), Value: record.Number(g.Stamp)}))
}

// onceOnly holds until a part has landed, and never again: the clock of a slot that it sets, or the header of a key that it puts, is below the
// stamp.
func (x *Cross) onceOnly(g *Guarded, s *Share) *pb.Compare {
	be := record.Number(g.Stamp)
	if len(g.Slots) == 0 { // all keys are put
		for _, k := range s.Keys {
			if x.State(k).KV != nil {
				return request.ValueBelow(k, be)
			}
		}
		g.setClock(s.Slots[0])
	}
	return request.ValueBelow(record.SlotKey(g.Slots[0]), be)
}

// stored is a part as the decision has it: anybody may send it by itself. It is refused where the slots are locked, and tells by whom.
func (p *part) stored(g *Guarded, at landing) *pb.TxnRequest {
	ops := append(slices.Clip(g.Txn.Success), Note(g.landed()), raiseClock(at.epoch, at.last, at.closed))
	txn := &pb.TxnRequest{
		Compare: append(slices.Clip(g.Txn.Compare), request.ValueBelow(record.SlotKey(p.share.Slots[0]), record.Infinity())),
		Success: grouped(ops, p.share.maxOps),
	}
	for _, s := range p.share.Slots {
		txn.Failure = append(txn.Failure, request.Range(&pb.RangeRequest{Key: record.SlotKey(s)}))
	}
	return txn
}

// LockDoubt locks the slots of a part for its transaction, unless the part has landed. Whoever has sent the decision does that before it gives the
// member back, if it does not know what became of it.
func (p *FreePart) LockDoubt(h record.Holder) *pb.RequestOp {
	txn := &pb.TxnRequest{Compare: p.Txn.Compare}
	for _, s := range p.Guarded.Below {
		txn.Success = append(txn.Success, request.Put(&pb.PutRequest{Key: record.SlotKey(s), Value: h.Value()}))
	}
	return request.Txn(txn)
}

// UnderLocks is a part of a decision for a member that has refused it, where LockDoubt has locked its slots. nil: they are not locked for the
// transaction, and so the part has landed.
func UnderLocks(part *pb.TxnRequest, refusal *pb.TxnResponse, id record.TxnID, stamp int64) *pb.TxnRequest {
	txn := &pb.TxnRequest{}
	set := map[string]bool{}
	eachPut(part.Success, func(put *pb.PutRequest) { set[string(put.Key)] = true })
	for _, r := range refusal.Responses {
		for _, kv := range r.GetResponseRange().GetKvs() {
			if h, held, err := record.ParseHolder(kv.Value); err != nil || !held || h.ID != id {
				continue
			}
			txn.Compare = append(txn.Compare, request.ValueIs(kv.Key, kv.Value))
			if !set[string(kv.Key)] {
				txn.Success = append(txn.Success, request.Put(&pb.PutRequest{Key: kv.Key, Value: record.Number(stamp)}))
			}
		}
	}
	if len(txn.Compare) == 0 {
		return nil
	}
	txn.Success = append(txn.Success, request.Txn(&pb.TxnRequest{Success: part.Success}))
	return txn
}

func eachPut(ops []*pb.RequestOp, f func(put *pb.PutRequest)) {
	for _, op := range ops {
		if put := op.GetRequestPut(); put != nil {
			f(put)
		}
		eachPut(op.GetRequestTxn().GetSuccess(), f)
	}
}
