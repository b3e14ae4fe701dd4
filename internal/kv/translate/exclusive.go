package translate

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Exclusive is a transaction that needs the whole member at its stamp. It
// commits only if no higher stamp has reached the member, and it raises the
// fence so that no lower stamp commits after it. It is alone in its member
// revision.
type Exclusive struct {
	Epoch, Stamp int64
	Txn          *pb.TxnRequest
	keys         [][]byte
	numWrites    int
}

// BuildExclusive builds the exclusive member transaction for run. readRev is
// the member revision at which the compared ranges were read. The guards reject
// the transaction if a key in those ranges was put since, or any key on the
// member was deleted. closed is a revision that the sender knows to be closed.
// After ErrRounds the caller must lock the member.
func (p *Plan) BuildExclusive(
	run *Run, state func(key []byte) State, readRev, stamp, epoch, closed int64, slotOf func([]byte) int,
) (*Exclusive, error) {
	if run.NeedsRounds() {
		return nil, ErrRounds
	}
	x := &Exclusive{Epoch: epoch, Stamp: stamp}
	be := format.Number(stamp)
	cs := append(guardMember(epoch, stamp),
		request.ValueBelow([]byte(format.KeyClock), format.Pair(epoch, stamp)), slotsFree())
	if len(p.Compared) > 0 {
		// A delete updates a slot clock. A range delete updates the fence or
		// the member's lock.
		slots, slotsEnd := format.SlotRange()
		cs = append(cs, request.ModBelow(slots, slotsEnd, readRev+1))
		for _, k := range []string{format.KeyFence, format.KeyLock} {
			cs = append(cs, request.ModBelow([]byte(k), nil, readRev+1))
		}
		for _, r := range p.Compared {
			cs = append(cs, request.ModBelow(r.Key, r.End, readRev+1))
		}
	}
	rejected := []*pb.RequestOp{
		PutManifest(format.MarksOf(format.MarkPinned, stamp)...), raiseClock(epoch, stamp, closed),
	}
	for _, t := range run.touched(nil) {
		var err error
		if cs, err = p.pin(cs, t.key, state(t.key), stamp, be); err != nil {
			return nil, err
		}
		x.keys = append(x.keys, t.key)
		rejected = append(rejected, request.Range(&pb.RangeRequest{Key: t.key}))
	}
	cs = run.pinLeases(cs)
	then := run.effects(state, stamp, 3)
	x.numWrites = len(then)
	then = run.attach(then, run.touched(nil), state)
	then = append(then,
		request.Put(&pb.PutRequest{Key: []byte(format.KeyFence), Value: format.Pair(epoch, stamp)}),
		putClock(format.ClockRecord{Epoch: epoch, Highest: stamp, Closed: closed}.Value()),
		PutManifest(format.Mark{Stamp: stamp, Kind: format.MarkExclusive, Names: run.names(p.Compared, slotOf)}))
	x.Txn = &pb.TxnRequest{Compare: cs, Success: then, Failure: []*pb.RequestOp{ifEpoch(epoch, rejected)}}
	return x, nil
}

// Cost returns how much of a member's max-txn-ops the transaction uses.
func (x *Exclusive) Cost() int { return cost(x.Txn) }

// Decode parses the member's response. It can fail with *WrongEpochError.
func (x *Exclusive) Decode(resp *pb.TxnResponse) (Outcome, error) {
	out := Outcome{MemberRev: resp.Header.GetRevision()}
	if resp.Succeeded {
		rs, err := results(resp.Responses, make([]Result, x.numWrites))
		out.Committed, out.Results = true, rs
		return out, err
	}
	if err := wrongEpoch(resp); err != nil {
		return Outcome{}, err
	}
	rs := resp.Responses[0].GetResponseTxn().Responses
	if len(rs) != 2+len(x.keys) {
		return Outcome{}, errShape
	}
	out.Keys, out.States = x.keys, make([]State, len(x.keys))
	for i := range x.keys {
		s, err := StateOf(rs[i+2].GetResponseRange())
		if err != nil {
			return Outcome{}, err
		}
		out.States[i] = s
	}
	return out, nil
}
