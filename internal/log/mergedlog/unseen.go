package mergedlog

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Unseen is a piece of a member's past that no log has shown, and that may hold marks of stamps in doubt: what it committed at
// its revisions in (After, UpTo].
type Unseen struct {
	After, UpTo int64
	// Keys are those by which a stamp in doubt can be recognised at any revision; see At.
	Keys [][]byte
}

// Unseen returns what is to be shown next of a member's past, by At for After itself and then by Show, revision by revision.
// False: nothing is missing any more.
func (d *Doubts) Unseen(member int) (u Unseen, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	u.UpTo = o.from
	for _, q := range o.sent {
		if !o.missing(q) {
			continue
		}
		if !ok || q.after < u.After {
			u.After = q.after
		}
		ok = true
		eachPut(q.txn, func(key []byte) {
			if u.Keys = append(u.Keys, key); format.KindOf(key) == format.KindUser {
				u.Keys = append(u.Keys, format.SlotKey(d.slotOf(key)))
			}
		})
	}
	slices.SortFunc(u.Keys, slices.Compare)
	u.Keys = slices.CompactFunc(u.Keys, slices.Equal)
	return u, ok
}

func (o *observed) missing(q *question) bool { return q.Kind == 0 && !q.lost && !o.covers(q) }

// MarkRecords are what At needs besides the keys of Unseen: single keys, and a range of manifests.
func MarkRecords() (keys [][]byte, from, end []byte) {
	from, end = format.NestedRange()
	return [][]byte{[]byte(format.KeyFence), []byte(format.KeyClock), []byte(format.KeyManifest)}, from, end
}

// At tells what the keys of Unseen, and MarkRecords, were at a revision of the member: Unseen.After, or a later one if
// the member is compacted there. Of what has gone they still tell a lot: a stamp above the member's clock had not come; values
// and slot clocks of a put show its stamp, or one above it, from its landing on. What they leave open is forgotten for good.
func (d *Doubts) At(member int, rev int64, kvs []*mvccpb.KeyValue) {
	e := evidenceOf(kvs)
	e.slotOf = d.slotOf
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	for of, q := range o.sent {
		switch {
		case !o.missing(q):
		case q.after <= rev:
			q.judge(of, rev, e)
		case e.epoch > of.epoch:
			q.Outcome = Outcome{Kind: Dead, Rev: rev}
		}
	}
	o.wake()
}

// Show tells what the member committed at the revision that follows what was told last, and reports whether something is missing
// still.
func (d *Doubts) Show(member int, r MemberRevision) (more bool) {
	kvs := make([]*mvccpb.KeyValue, 0, len(r.Events))
	for _, ev := range r.Events {
		if ev.Type == mvccpb.Event_PUT {
			kvs = append(kvs, ev.Kv)
		}
	}
	e := evidenceOf(kvs)
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	for of, q := range o.sent {
		if o.missing(q) {
			q.show(of, r.Rev, e)
			more = more || o.missing(q)
		}
	}
	o.wake()
	return more
}

// found is a mark, and the member revision that it was found to be of: that of the landing, or a later one that gave a lock back.
type found struct {
	mark
	rev int64
}

// evidence is what a member's keys say of stamps: at one revision, or as one changed them.
type evidence struct {
	epoch, fence int64 // of the fence record
	clock        int64
	clockEpoch   int64
	clockIsExact bool // a manifest names a stamp that is not a part, so the clock has not gone back
	marks        map[int64]found
	slotClocks   map[int64]int64  // by stamp, the member revision that set a slot clock to it
	stamps       map[string]int64 // of keys that are there: the stamp in the header, or of the slot's clock; math.MaxInt64: locked
	slotOf       func(key []byte) int
}

func evidenceOf(kvs []*mvccpb.KeyValue) evidence {
	e := evidence{marks: map[int64]found{}, slotClocks: map[int64]int64{}, stamps: map[string]int64{}}
	for _, kv := range kvs {
		kind := format.KindOf(kv.Key)
		// What cannot be read says nothing. A log that meets it ends.
		switch kind {
		case format.KindUser:
			if h, _, err := format.ParseHeader(kv.Value); err == nil {
				e.stamps[string(kv.Key)] = h.Stamp
				e.mark(mark{h.Stamp, format.MarkCommitted}, kv.ModRevision)
			}
		case format.KindSlot:
			if stamp, err := format.ParseNumber(kv.Value); err == nil {
				e.stamps[string(kv.Key)], e.slotClocks[stamp] = stamp, kv.ModRevision
			}
		case format.KindTxn:
			if dec, err := format.ParseDecision(kv.Value); err == nil && !dec.GivenUp {
				for _, t := range dec.All(format.TxnID{}) {
					e.mark(mark{t.Stamp, format.MarkCommitted}, kv.ModRevision)
				}
			}
		case format.KindFence:
			e.epoch, e.fence, _ = format.ParsePair(kv.Value)
		case format.KindClock:
			clock, _ := format.ParseClock(kv.Value)
			e.clock, e.clockEpoch = clock.Highest, clock.Epoch
		case format.KindManifest, format.KindNested:
			entries, _ := format.DecodeManifest(kv.Value)
			for i := range entries {
				e.mark(mark{entries[i].Stamp, entries[i].Kind}, kv.ModRevision)
				e.clockIsExact = e.clockIsExact || kind == format.KindManifest && entries[i].Kind != format.MarkPart
			}
		}
	}
	return e
}

// markOf returns what the evidence says of an in-doubt write. A slot clock at
// the write's stamp proves a commit, unless its batch shared that clock.
func (e *evidence) markOf(q *question, stamp int64) (found, bool) {
	if mk, ok := e.marks[stamp]; ok || q.sharesClock {
		return mk, ok
	}
	rev, ok := e.slotClocks[stamp]
	return found{mark{stamp, format.MarkCommitted}, rev}, ok
}

// mark notes a mark. A manifest says more than an effect.
func (e *evidence) mark(mk mark, rev int64) {
	if old, ok := e.marks[mk.stamp]; ok {
		mk.kind, rev = max(mk.kind, old.kind), min(rev, old.rev)
	}
	e.marks[mk.stamp] = found{mk, rev}
}

// judge takes what a member's keys were at member revision rev as the last word on what was before.
func (q *question) judge(of doubt, rev int64, e evidence) {
	mk, marked := e.markOf(q, of.stamp)
	// Release 087d858 may have lowered the clock with a part in a later epoch.
	notArrived := e.clock < of.stamp && (e.clockEpoch <= of.epoch || e.clockIsExact)
	switch {
	case q.after == rev, notArrived, e.epoch <= of.epoch && !marked && q.leftNothing(of.stamp, e):
		q.after = rev
		if e.epoch > of.epoch {
			q.Outcome = Outcome{Kind: Dead, Rev: rev}
		}
	case e.epoch <= of.epoch && marked: // an earlier epoch has never shown the number
		q.settle(mk.mark, mk.rev)
	default:
		q.lost = true
	}
}

// show takes the member revision rev, the next one.
func (q *question) show(of doubt, rev int64, e evidence) {
	fresh := rev > q.after
	q.after = max(q.after, rev)
	// Its marks belong to the epoch that it found.
	if mk, ok := e.markOf(q, of.stamp); ok && fresh {
		q.settle(mk.mark, rev)
	} else if e.epoch > of.epoch {
		q.Outcome = Outcome{Kind: Dead, Rev: rev}
	}
}

// leftNothing reports whether something that the stamp would have put shows that it has not been put: on a key, and on a slot's
// clock, stamps ascend, and who deletes a key raises its slot's clock or the fence.
func (q *question) leftNothing(stamp int64, e evidence) (proven bool) {
	eachPut(q.txn, func(key []byte) {
		at, there := e.stamps[string(key)]
		if !there && format.KindOf(key) == format.KindUser && e.fence < stamp {
			at, there = e.stamps[string(format.SlotKey(e.slotOf(key)))]
		}
		if there && at < stamp {
			proven = true
		}
	})
	return proven
}

// eachPut calls f with the keys that a request, or one nested in it, puts if its compares succeed, and that show its stamp.
func eachPut(txn *pb.TxnRequest, f func(key []byte)) {
	for _, op := range txn.GetSuccess() {
		if nested := op.GetRequestTxn(); nested != nil {
			eachPut(nested, f)
		}
		if put := op.GetRequestPut(); put != nil {
			switch format.KindOf(put.Key) {
			case format.KindUser, format.KindSlot, format.KindTxn:
				f(put.Key)
			}
		}
	}
}
