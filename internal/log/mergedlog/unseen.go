package mergedlog

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Unseen describes member revisions (After, UpTo] that no log has received and
// that may hold the marks of in-doubt writes.
type Unseen struct {
	After, UpTo int64
	// Keys lists the keys whose values can show whether the in-doubt writes committed. See
	// ObserveState.
	Keys [][]byte
}

// Unseen returns the member revisions that no stream has delivered, and that the caller must read
// from the member to resolve the writes in doubt. The caller passes the member's state at After to
// ObserveState, and then each later revision to ObserveRevision. ok is false if no write needs such
// revisions.
func (d *InDoubtWrites) Unseen(member int) (u Unseen, ok bool) {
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
			u.Keys = append(u.Keys, key)
			if format.KindOf(key) == format.KindUser {
				u.Keys = append(u.Keys, format.SlotKey(d.slotOf(key)))
			}
		})
	}
	slices.SortFunc(u.Keys, slices.Compare)
	u.Keys = slices.CompactFunc(u.Keys, slices.Equal)
	return u, ok
}

// missing reports whether q's outcome depends on revisions that no stream has delivered.
func (o *memberView) missing(q *inDoubtWrite) bool { return q.Kind == 0 && !q.lost && !o.covers(q) }

// MarkRecords returns the records whose values ObserveState needs in addition to Unseen.Keys: some
// single keys, and the range [from, end) of the nested manifests.
func MarkRecords() (keys [][]byte, from, end []byte) {
	from, end = format.NestedRange()
	return [][]byte{[]byte(format.KeyFence), []byte(format.KeyClock), []byte(format.KeyManifest)}, from, end
}

// ObserveState resolves in-doubt writes from kvs, the values of Unseen.Keys and MarkRecords at
// member revision rev. rev is Unseen.After or, if that is compacted, a later revision. These values
// resolve most writes even after compaction: a stamp above the member's highest stamp has not
// arrived, and a committed put leaves its stamp or a higher one in its value and slot clock (see
// Sent.SharesClock). If the values do not show whether a write had arrived by rev, Outcome fails
// with ErrForgotten for that write.
func (d *InDoubtWrites) ObserveState(member int, rev int64, kvs []*mvccpb.KeyValue) {
	e := evidenceOf(kvs)
	e.slotOf = d.slotOf
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	for of, q := range o.sent {
		switch {
		case !o.missing(q):
		case q.after <= rev:
			q.applyState(of, rev, e)
		case e.epoch > of.epoch:
			q.Outcome = Outcome{Kind: Dead, Rev: rev}
		}
	}
	o.wake()
}

// ObserveRevision searches r for the marks of in-doubt writes. The caller passes it, in order,
// the member revisions that no stream has delivered (see Unseen). It reports whether a write's
// outcome still depends on more of those revisions.
func (d *InDoubtWrites) ObserveRevision(member int, r MemberRevision) (more bool) {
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
			q.applyRevision(of, r.Rev, e)
			more = more || o.missing(q)
		}
	}
	o.wake()
	return more
}

// foundMark is a mark and the member revision at which it was found: either the
// revision of the commit, or a later revision that released a lock.
type foundMark struct {
	mark
	rev int64
}

// evidence is what a member's keys reveal about stamps. It describes either the
// state at a revision or that revision's changes.
type evidence struct {
	epoch, fence int64 // from the fence record
	clock        int64
	clockEpoch   int64
	// clockIsExact is set if a manifest has a mark that is not a part of a cross-member
	// transaction. Only a late part can have lowered the `clock` record, which holds the member's
	// highest stamp, so the record can then be trusted (see applyState).
	clockIsExact bool
	marks        map[int64]foundMark
	// slotClocks maps a stamp to the member revision that set a slot clock (the record of the
	// latest stamp in a slot) to that stamp.
	slotClocks map[int64]int64
	stamps     map[string]int64 // stamps maps each existing user key or slot clock to its stamp.
	slotOf     func(key []byte) int
}

func evidenceOf(kvs []*mvccpb.KeyValue) evidence {
	e := evidence{marks: map[int64]foundMark{}, slotClocks: map[int64]int64{}, stamps: map[string]int64{}}
	for _, kv := range kvs {
		kind := format.KindOf(kv.Key)
		// Ignore malformed values here. A log that receives them reports the error.
		switch kind {
		case format.KindUser:
			if h, _, err := format.ParseHeader(kv.Value); err == nil {
				e.stamps[string(kv.Key)] = h.Stamp
				e.mark(mark{h.Stamp, format.MarkCommitted}, kv.ModRevision)
			}
		case format.KindSlot:
			if stamp, err := format.ParseNumber(kv.Value); err == nil {
				e.stamps[string(kv.Key)] = stamp
				e.slotClocks[stamp] = kv.ModRevision
			}
		case format.KindTxn:
			if dec, err := format.ParseDecision(kv.Value); err == nil && !dec.Aborted {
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
				e.clockIsExact = e.clockIsExact || (kind == format.KindManifest && entries[i].Kind != format.MarkPart)
			}
		}
	}
	return e
}

// markOf returns the mark of the in-doubt write q, whose stamp is given, and reports whether the
// evidence has one. A slot clock at the write's stamp counts as a commit mark, unless the write's
// batch may have set that slot clock anyway (see Sent.SharesClock).
func (e *evidence) markOf(q *inDoubtWrite, stamp int64) (foundMark, bool) {
	if mk, ok := e.marks[stamp]; ok || q.sharesClock {
		return mk, ok
	}
	rev, ok := e.slotClocks[stamp]
	return foundMark{mark{stamp, format.MarkCommitted}, rev}, ok
}

// mark records that mk was found at member revision rev. If a stamp has several marks, it keeps the
// earliest revision. A manifest's kind takes precedence over a commit that was inferred from a
// value.
func (e *evidence) mark(mk mark, rev int64) {
	if old, ok := e.marks[mk.stamp]; ok {
		mk.kind = max(mk.kind, old.kind)
		rev = min(rev, old.rev)
	}
	e.marks[mk.stamp] = foundMark{mk, rev}
}

// applyState decides from the member's state at rev whether the write arrived at or before
// rev. If it did, applyState sets the outcome. If it did not, the search continues after
// rev, unless the write's epoch has ended. If the state does not tell, applyState sets lost.
func (q *inDoubtWrite) applyState(of writeID, rev int64, e evidence) {
	mk, marked := e.markOf(q, of.stamp)
	// A `clock` record below the stamp shows that the write has not arrived. The exception is a
	// record of a later epoch, which release 0.2 may have lowered with a late part.
	notArrived := e.clock < of.stamp && (e.clockEpoch <= of.epoch || e.clockIsExact)
	switch {
	case q.after == rev, notArrived, e.epoch <= of.epoch && !marked && q.provenUncommitted(of.stamp, e):
		q.after = rev
		if e.epoch > of.epoch {
			q.Outcome = Outcome{Kind: Dead, Rev: rev}
		}
	case e.epoch <= of.epoch && marked:
		// The mark belongs to this write, because no earlier epoch can have committed the same
		// stamp.
		q.resolve(mk.mark, mk.rev)
	default:
		q.lost = true
	}
}

// applyRevision applies the changes of the next member revision, rev.
func (q *inDoubtWrite) applyRevision(of writeID, rev int64, e evidence) {
	fresh := rev > q.after
	q.after = max(q.after, rev)
	// Look for the mark before checking the epoch. Even if this revision begins a new epoch, its
	// marks belong to the previous one.
	if mk, ok := e.markOf(q, of.stamp); ok && fresh {
		q.resolve(mk.mark, rev)
	} else if e.epoch > of.epoch {
		q.Outcome = Outcome{Kind: Dead, Rev: rev}
	}
}

// provenUncommitted reports whether the write provably did not commit, because a key that it would
// have put still has a lower stamp. Stamps ascend on each key and slot clock. A key that does not
// exist may have been put and then deleted. Such a delete raises the key's slot clock or the fence,
// so both must be below the stamp instead.
func (q *inDoubtWrite) provenUncommitted(stamp int64, e evidence) (proven bool) {
	eachPut(q.txn, func(key []byte) {
		at, exists := e.stamps[string(key)]
		if !exists && format.KindOf(key) == format.KindUser && e.fence < stamp {
			at, exists = e.stamps[string(format.SlotKey(e.slotOf(key)))]
		}
		if exists && at < stamp {
			proven = true
		}
	})
	return proven
}

// eachPut calls f with each key that txn, or a transaction nested in it, puts on success and whose
// value contains a stamp: users' keys, slot clocks and transactions' decisions.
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
