package faults

import (
	"context"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/tests/internal/phase"
)

// step is a point in a transfer over all members, and whether the transfer
// takes effect if its process crashes there.
type step struct {
	at       moment
	survives int // requests that pass the point first
	name     string
	happens  bool
}

// stepsOf returns the steps of a transfer that locks the given number of
// members.
func stepsOf(locked int) []step {
	return []step{
		{afterLock, 0, "one member is locked", false},
		{beforeLock, locked - 1, "one member is not locked", false},
		{afterLock, locked - 1, "all members are locked", false},
		{beforeTxnStamp, 0, "the stamp is taken", false},
		{beforeDecision, 0, "nothing is decided", false},
		{afterDecision, 0, "it is decided", true},
		{beforePart, 0, "no other part is sent", true},
		{afterPart, 0, "one other part is applied", true},
		{beforePart, members - 2, "one part is not sent", true},
		{afterPart, members - 2, "all parts are applied", true},
		{beforeTidying, 0, "the decision is still there", true},
		{afterTidying, 0, "nothing is left to do", true},
	}
}

// txnProgress is a transaction's crash step and its progress toward it.
type fate struct {
	step
	key    string // one of its keys
	locks  int    // members locked so far
	passed map[moment]int
	stuck  bool

	decided bool
}

// crashPlan blocks each of a process's transactions at a different step before
// the process crashes. Each new transaction is assigned a step while any
// remain. A nil crashPlan blocks nothing.
type doom struct {
	locked int // members that a transaction locks

	mu    sync.Mutex
	steps []step
	fates map[format.TxnID]*fate
	stuck int
	want  int
	first chan struct{} // closed when one transaction is stuck
	all   chan struct{} // closed when every step has a stuck transaction
	most  chan struct{} // closed when all but one are stuck
}

func newDoom(locked int, steps ...step) *doom {
	d := &doom{locked: locked, steps: steps, want: len(steps), fates: map[format.TxnID]*fate{}, first: make(chan struct{}), all: make(chan struct{}), most: make(chan struct{})}
	if d.want == 1 {
		close(d.most)
	}
	return d
}

// delay withholds the last lock response of the transaction that is to block on
// its allocation. Allocations are batched, so that transaction must be the last
// to need one.
func (d *doom) delay(ctx context.Context, req any) {
	if d == nil || phase.Of(req) != phase.Lock {
		return
	}
	d.mu.Lock()
	f := d.fates[idsOf(req.(*pb.TxnRequest))[0]]
	last := f != nil && f.at == beforeTxnStamp && f.locks == d.locked
	d.mu.Unlock()
	if last {
		select {
		case <-d.most:
		case <-ctx.Done():
		}
	}
}

// blocks reports whether a request must hang: before it is sent if reply is
// nil, and otherwise before its response is delivered.
func (d *doom) sticks(req, reply any) bool {
	if d == nil {
		return false
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	p := phase.Of(req)
	if p == phase.Add {
		return reply != nil && d.stampSticksLocked()
	}
	moments, known := momentsOf[p]
	if p == phase.Unlock {
		d.returnLocked(idsOf(req.(*pb.TxnRequest))...)
	}
	if !known || p == phase.Flight {
		return false
	}
	at := moments.before
	if reply != nil {
		if resp, ok := reply.(*pb.TxnResponse); !ok || !resp.Succeeded {
			return false // The member rejected it.
		}
		at = moments.after
	}
	sticks := false
	for _, id := range idsOf(req.(*pb.TxnRequest)) {
		f := d.fateLocked(id, req.(*pb.TxnRequest), p)
		if f == nil {
			continue
		}
		switch at {
		case afterLock:
			f.locks++
		case afterDecision, beforePart:
			f.decided = true
		case beforeTidying:
			if !f.decided { // The request removes an abort record.
				d.returnLocked(id)
				continue
			}
		}
		if f.at == at && !f.stuck {
			sticks = f.passed[at] >= f.survives || sticks
			f.passed[at]++
		}
		if sticks {
			d.stickLocked(f)
		}
	}
	return sticks
}

// blocksStampLocked reports whether an allocation must hang: its transaction
// has all its locks, and all the others are already stuck.
func (d *doom) stampSticksLocked() bool {
	for _, f := range d.fates {
		if f.at == beforeTxnStamp && f.locks == d.locked && !f.stuck && d.stuck == d.want-1 {
			d.stickLocked(f)
			return true
		}
	}
	return false
}

func (d *doom) stickLocked(f *fate) {
	if f.stuck {
		return
	}
	f.stuck = true
	d.stuck++
	if d.stuck == 1 {
		close(d.first)
	}
	if d.stuck == d.want {
		close(d.all)
	}
	if d.stuck == d.want-1 {
		close(d.most)
	}
}

// progressLocked returns a transaction's progress, assigning a step to a new
// one. It returns nil if the transaction has no step.
func (d *doom) fateLocked(id format.TxnID, req *pb.TxnRequest, p phase.Phase) *fate {
	f := d.fates[id]
	if keys := userKeys(req); f == nil && p == phase.Lock && len(d.steps) > 0 && len(keys) == 1 {
		// More keys mean a batch of several transfers.
		f = &fate{step: d.steps[0], passed: map[moment]int{}, key: keys[0]}
		d.steps, d.fates[id] = d.steps[1:], f
	}
	return f
}

// returnLocked frees the steps of transactions that unlocked before reaching
// them.
func (d *doom) returnLocked(ids ...format.TxnID) {
	for _, id := range ids {
		if f := d.fates[id]; f != nil && !f.stuck {
			delete(d.fates, id)
			d.steps = append(d.steps, f.step)
		}
	}
}

// reached returns the transactions that are stuck at their steps.
func (d *doom) died() []fate {
	d.mu.Lock()
	defer d.mu.Unlock()
	var out []fate
	for _, f := range d.fates {
		if f.stuck {
			out = append(out, *f)
		}
	}
	return out
}

// idsOf returns the IDs of the transactions in a request.
func idsOf(txn *pb.TxnRequest) []format.TxnID {
	var ids []format.TxnID
	add := func(id format.TxnID, ok bool) {
		if ok && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	holder := func(value []byte) {
		h, held, err := format.ParseHolder(value)
		add(h.ID, held && err == nil)
	}
	for _, c := range txn.Compare {
		if phase.IsHeld(c) {
			holder(c.GetValue())
		}
	}
	for _, op := range phase.Operations(txn.Success) {
		holder(op.GetRequestPut().GetValue())
		for _, key := range [][]byte{op.GetRequestPut().GetKey(), op.GetRequestDeleteRange().GetKey()} {
			if format.KindOf(key) == format.KindTxn {
				id, err := format.TxnOf(key)
				add(id, err == nil)
			}
		}
	}
	return ids
}

// userKeys returns the user keys that a request reads.
func userKeys(txn *pb.TxnRequest) (keys []string) {
	for _, op := range phase.Operations(txn.Success) {
		if key := op.GetRequestRange().GetKey(); len(key) > 0 && format.KindOf(key) == format.KindUser {
			keys = append(keys, string(key))
		}
	}
	return keys
}
