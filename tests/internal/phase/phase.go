// Package phase recognises what a process of the meta cluster sends a request for, so that tests can let something happen right then.
package phase

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Phase is what a request to a cluster is for.
type Phase int

// The phases.
const (
	Other   Phase = iota
	Add           // takes stamps
	Flight        // lands writes
	Rebuild       // creates a record of the clock
	Lock          // locks slots, or a member, for a transaction across members
	Decide        // lands its decision
	Part          // applies another of its parts
	Unlock        // gives locks back
	Tidy          // removes a decision
	Note          // notes that there will be none
	Read          // reads keys

	// Only Is tells this from the others.
	Get // reads users' keys
)

// Is reports whether a request is of the phase.
func (p Phase) Is(req any) bool {
	if p == Get {
		txn, _ := req.(*pb.TxnRequest)
		users := func(r *pb.RangeRequest) bool { return r != nil && format.KindOf(r.Key) == format.KindUser }
		r, _ := req.(*pb.RangeRequest)
		return users(r) || len(txn.GetCompare()) == 0 && slices.ContainsFunc(txn.GetSuccess(), func(op *pb.RequestOp) bool { return users(op.GetRequestRange()) })
	}
	return Of(req) == p
}

// Of tells the phase of a request, by the records that it writes.
func Of(req any) Phase {
	if _, ok := req.(*pb.RangeRequest); ok {
		return Read
	}
	txn, ok := req.(*pb.TxnRequest)
	if !ok || len(txn.Success) == 0 {
		return Other
	}
	if p := ofTxn(txn); p != Other {
		return p
	}
	for _, c := range txn.Compare {
		if c.Target == pb.Compare_CREATE {
			return Rebuild
		}
	}
	for _, op := range txn.Success {
		if op.GetRequestTxn() != nil || string(op.GetRequestPut().GetKey()) == format.KeyClock {
			return Flight
		}
	}
	if txn.Success[0].GetRequestPut().GetIgnoreValue() && len(txn.Success) > 1 { // a holder's heartbeat reads nothing
		return Add
	}
	return Other
}

// ofTxn recognises the requests of transactions across members by the records that they write.
func ofTxn(txn *pb.TxnRequest) Phase {
	decided, locks, parted, tidied, givenUp := false, false, false, false, false
	for _, op := range Operations(txn.Success) {
		put, del := op.GetRequestPut(), op.GetRequestDeleteRange()
		switch format.KindOf(put.GetKey()) {
		case format.KindTxn:
			d, err := format.ParseDecision(put.GetValue())
			decided, givenUp = err == nil && !d.Aborted, d.Aborted
		case format.KindLock, format.KindSlot:
			locks = locks || IsLocked(put.GetValue())
		case format.KindManifest:
			entries, err := format.DecodeManifest(put.GetValue())
			parted = parted || err == nil && len(entries) > 0 && entries[0].Kind == format.MarkPart
		}
		tidied = tidied || format.KindOf(del.GetKey()) == format.KindTxn
	}
	held := slices.ContainsFunc(txn.Compare, IsHeld)
	switch {
	case givenUp:
		return Note
	case decided:
		return Decide
	case parted && held: // it may leave the locks to the member's next part
		return Part
	case locks:
		return Lock
	case held:
		return Unlock
	case tidied:
		return Tidy
	}
	return Other
}

// IsHeld recognises a compare that demands a transaction's lock.
func IsHeld(c *pb.Compare) bool { return c.Result == pb.Compare_EQUAL && IsLocked(c.GetValue()) }

// Operations are the operations of a branch, and of the branches within that run if all goes well.
func Operations(ops []*pb.RequestOp) []*pb.RequestOp {
	var all []*pb.RequestOp
	for _, op := range ops {
		all = append(all, op)
		all = append(all, Operations(op.GetRequestTxn().GetSuccess())...)
	}
	return all
}

// IsLocked reports whether the record of a slot or of a member's lock says that a transaction holds it, and not a process for all its transactions.
func IsLocked(value []byte) bool {
	h, held, err := format.ParseHolder(value)
	return err == nil && held && !h.Occupies()
}
