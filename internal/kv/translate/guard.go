package translate

import (
	"bytes"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// State is what is known of one key on its member.
type State struct {
	KV           *mvccpb.KeyValue // user's view; nil: absent
	NativeMod    int64            // native ModRevision of a present key; 0 lets a blind put go over other writers' puts
	NativeCreate int64            // native CreateRevision of a present key
	VersionBase  int64            // what a present key's version has above the native one; every put hands it on
	HasValue     bool             // KV.Value is the value (a cached header has none)
	Own          bool             // this process has put it and has the member's answer; the stream has shown no later change
}

// ErrStale reports a state that is newer than the stamp: the stamp cannot land, another one must be taken.
var ErrStale = errors.New("state is newer than the stamp")

// Guarded is one operation of a member transaction: what lands at Stamp if its guards hold.
type Guarded struct {
	Stamp   int64
	Txn     *pb.TxnRequest // the guards and the effects; see nested
	spare   []*pb.Compare  // those of the guards that only Sole.Canary has kept
	Names   []format.Name
	Slots   []int    // slots whose clocks it sets; see SharedClocks
	Below   []int    // slots whose clocks must be below the stamp; Slots are among them
	checked []int    // those of Below that need a guard
	keys    [][]byte // pinned keys, in the order of the refusal's reads
	write   int      // effects that answer the user, at the front of Success
	index   int      // in its member transaction
}

// touch is what a run does to one key.
type touch struct {
	key          []byte
	put, deleted bool
}

// touched are the run's keys, each once; in room, if they fit.
func (r *Run) touched(room []touch) []touch {
	ts := slices.Grow(room[:0], len(r.Steps)+len(r.Compared))
	var places map[string]int // nil: they are few
	if cap(ts) > few {
		places = make(map[string]int, cap(ts))
	}
	at := func(key []byte) *touch {
		i, found := places[string(key)]
		if places == nil {
			i = slices.IndexFunc(ts, func(t touch) bool { return bytes.Equal(t.key, key) })
			found = i >= 0
		}
		if !found {
			if i, ts = len(ts), append(ts, touch{key: key}); places != nil {
				places[string(key)] = i
			}
		}
		return &ts[i]
	}
	for _, s := range r.Steps {
		switch {
		case s.Put != nil:
			at(s.Put.Key).put = true
		case s.Delete != nil && len(s.Delete.RangeEnd) == 0:
			at(s.Delete.Key).deleted = true
		}
	}
	for _, k := range r.Compared {
		at(k)
	}
	return ts
}

// Guard builds the operation that applies run at stamp, beside others (Exclusive is alone). state must hold every key that
// the run touches, as the run was evaluated on it: that is what is pinned. index is the operation's in its member
// transaction. ErrStale: take a newer stamp. ErrRounds: lock the keys.
func (p *Plan) Guard(run *Run, state func(key []byte) State, stamp int64, index int, slotOf func([]byte) int) (*Guarded, error) {
	if run.Rounds() {
		return nil, ErrRounds
	}
	x := &struct { // one allocation for all that most operations need
		Guarded
		txn           pb.TxnRequest
		key           [1][]byte
		slot, checked [1]int
	}{}
	g := &x.Guarded
	g.Stamp, g.Txn, g.keys, g.index = stamp, &x.txn, x.key[:0], index
	be := format.Number(stamp)
	touched := run.touched(make([]touch, 2))
	if run.Sole == nil { // else there are mostly none
		g.Txn.Compare = make([]*pb.Compare, 0, 3*len(touched))
	}
	var set finder[int]
	below, checked := finder[int]{names: x.slot[:0]}, finder[int]{names: x.checked[:0]}
	for _, t := range touched {
		s, known := slotOf(t.key), state(t.key)
		below.find(s)
		if !t.put { // a key that is put has the stamp in its header
			set.find(s)
		}
		g.keys = append(g.keys, t.key)
		spare := run.Sole.knows(known)
		if !spare && !run.Sole.open(s, stamp) {
			checked.find(s)
		}
		if spare && !run.Sole.Canary {
			if known.KV.GetModRevision() >= stamp {
				return nil, ErrStale
			}
			continue
		}
		from := len(g.Txn.Compare)
		var err error
		if g.Txn.Compare, err = p.pin(g.Txn.Compare, t.key, known, stamp, be); err != nil {
			return nil, err
		}
		if spare {
			g.spare = append(g.spare, g.Txn.Compare[from:]...)
		}
	}
	g.Slots, g.Below, g.checked, g.Names = set.names, below.names, checked.names, names(touched, slotOf)
	g.guardSlots(run.Sole, be)
	g.Txn.Compare = run.pinLeases(g.Txn.Compare)
	g.Txn.Success = run.effects(state, stamp, len(set.names)+len(touched))
	g.write = len(g.Txn.Success)
	g.Txn.Success = run.attach(g.Txn.Success, touched, state)
	for _, s := range set.names {
		g.Txn.Success = append(g.Txn.Success, request.Put(&pb.PutRequest{Key: format.SlotKey(s), Value: be}))
	}
	return g, nil
}

// guardSlots demands that slots are not locked, and that their clocks are below the stamp, which be encodes.
func (g *Guarded) guardSlots(sole *Sole, be []byte) {
	slots, canary := g.checked, sole != nil && sole.Canary
	if canary {
		slots = g.Below
	}
	for _, s := range slots {
		guard := request.ValueBelow(format.SlotKey(s), be)
		if g.Txn.Compare = append(g.Txn.Compare, guard); canary && !slices.Contains(g.checked, s) {
			g.spare = append(g.spare, guard)
		}
	}
}

// nested is the operation as a transaction of its own, with a manifest of its own in each branch: refused, it tells the pinned keys'
// states.
func (g *Guarded) nested(shared SharedClocks) *pb.TxnRequest {
	t := &pb.TxnRequest{
		Compare: g.Txn.Compare,
		Success: append(shared.effects(g), noteNested(g.index, g.landed())),
		Failure: make([]*pb.RequestOp, 0, 1+len(g.keys)),
	}
	t.Failure = append(t.Failure, noteNested(g.index, g.refused(format.MarkPinned)))
	for _, k := range g.keys {
		t.Failure = append(t.Failure, request.Range(&pb.RangeRequest{Key: k}))
	}
	return t
}

// landed and refused are what a manifest says of the operation.
func (g *Guarded) landed() format.Mark {
	return format.Mark{Stamp: g.Stamp, Kind: format.MarkCommitted, Names: g.Names}
}

func (g *Guarded) refused(kind format.MarkKind) format.Mark {
	return format.Mark{Stamp: g.Stamp, Kind: kind}
}

// pin appends what holds exactly while the key's state is the known one, and its stamp below the operation's.
func (p *Plan) pin(cs []*pb.Compare, key []byte, s State, stamp int64, be []byte) ([]*pb.Compare, error) {
	switch {
	case s.KV == nil:
		return append(cs, request.CreateIs(key, 0)), nil
	case s.KV.ModRevision >= stamp:
		return nil, ErrStale
	case p.blind && s.NativeMod == 0:
		return append(cs, request.CreateIs(key, s.NativeCreate), request.ValueBelow(key, be)), nil
	}
	return append(cs, request.ModIs(key, s.NativeMod)), nil
}

// effects are the native operations of the run's writes, one for each, in order; there is room for more behind them.
func (r *Run) effects(state func([]byte) State, stamp int64, more int) []*pb.RequestOp {
	ops := make([]*pb.RequestOp, 0, len(r.Steps)+more)
	for _, s := range r.Steps {
		switch {
		case s.Put != nil:
			ops = append(ops, request.Put(storedPut(s.Put, state(s.Put.Key), stamp)))
		case s.Delete != nil:
			ops = append(ops, request.Delete(nativeDelete(s.Delete)))
		}
	}
	return ops
}

// nativeDelete is the user's delete without the reserved names in its range. One of only those stays, as an empty
// range, so that answers stay in step.
func nativeDelete(d *pb.DeleteRangeRequest) *pb.DeleteRangeRequest {
	if len(d.RangeEnd) == 0 {
		return d
	}
	r, empty := userRange(d)
	if empty {
		r = keyspace.RangeOf([]byte(format.FirstUserKey), []byte(format.FirstUserKey))
	}
	return &pb.DeleteRangeRequest{Key: r.Key, RangeEnd: r.End, PrevKv: d.PrevKv}
}

// userRange is the part of a delete's range that users' keys may be in.
func userRange(d *pb.DeleteRangeRequest) (r Range, empty bool) {
	r.Key, r.End, empty = ClipReserved(d.Key, d.RangeEnd)
	return r, empty
}

// storedPut is the user's put with the header in front of the value. The lease is in the header alone: to the member the
// key has none, so the member never deletes it by itself.
func storedPut(put *pb.PutRequest, s State, stamp int64) *pb.PutRequest {
	h := format.Header{Stamp: stamp, Create: stamp, Lease: put.Lease}
	value := put.Value
	if s.KV != nil {
		h.Create, h.VersionBase = s.KV.CreateRevision, s.VersionBase
		if put.IgnoreLease {
			h.Lease = s.KV.Lease
		}
		if put.IgnoreValue {
			value = s.KV.Value
		}
	}
	return &pb.PutRequest{Key: put.Key, Value: h.Value(value), PrevKv: put.PrevKv}
}
