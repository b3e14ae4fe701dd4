package logmodel

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Part is a part of a cross-member transaction.
type Part struct {
	Stamp int64
	format.Part
	op  int            // current operation
	ops map[string]int // operation by touched key
}

// Txn builds one member revision.
type Txn struct {
	m       *Member
	next    Revision
	highest int64 // stamp
	part    *Part
}

// Begin starts the member's next revision.
func (m *Member) Begin() *Txn {
	last := m.At(m.State.Rev)
	t := &Txn{m: m, next: Revision{Before: m.State, After: m.State, Clock: last.Clock, Locks: map[int]format.Holder{}}}
	maps.Copy(t.next.Locks, last.Locks)
	return t
}

// SetPart makes the revision a part of a cross-member transaction. Call it first.
func (t *Txn) SetPart(stamp int64, part format.Part) {
	t.part = &Part{Stamp: stamp, Part: part, ops: map[string]int{}}
	t.Mark(stamp, format.MarkPart)
}

// Mark adds or updates the manifest's entry for a stamp.
func (t *Txn) Mark(stamp int64, kind format.MarkKind) *format.Mark {
	t.highest = max(t.highest, stamp)
	for i := range t.next.Marks {
		if m := &t.next.Marks[i]; m.Stamp == stamp {
			m.Kind = max(m.Kind, kind)
			return m
		}
	}
	t.next.Marks = append(t.next.Marks, format.Mark{Stamp: stamp, Kind: kind})
	return &t.next.Marks[len(t.next.Marks)-1]
}

// name records a key or range that a committed stamp touches.
func (t *Txn) name(stamp int64, n format.Name) {
	if t.part != nil {
		n.Op = t.part.op
		t.part.ops[string(n.Key)] = n.Op
	}
	if w := t.m.w; w.cfg.CutNames && len(n.End) == 0 && w.Draw(8) == 0 {
		n.Cut, n.Slot, n.Hash, n.Key = true, SlotOf(n.Key), xxhash.Sum64(n.Key), n.Key[:1]
	}
	m := t.Mark(stamp, format.MarkCommitted)
	m.Names = append(m.Names, n)
}

// writeManifests writes one manifest for the revision, or one per operation as
// a nested batch does.
func (t *Txn) writeManifests() {
	if len(t.next.Events) == 0 && len(t.next.Marks) == 0 {
		return
	}
	var outer []format.Mark
	nested := t.part == nil && t.m.w.Draw(3) == 0
	for i, e := range t.next.Marks {
		if t.part != nil {
			e.Part = t.part.Part
		}
		if nested && e.Kind != format.MarkExclusive {
			t.record(format.NestedKey(i), format.EncodeManifest(e))
		} else {
			outer = append(outer, e)
		}
	}
	if len(t.next.Marks) > 0 || t.m.w.Draw(2) == 0 {
		t.record([]byte(format.KeyManifest), format.EncodeManifest(outer...))
	}
}

func (t *Txn) record(key, value []byte) {
	kv := &mvccpb.KeyValue{Key: key, Value: value, ModRevision: t.m.State.Rev + 1, CreateRevision: 1, Version: 2}
	t.next.Events = append(t.next.Events, &mvccpb.Event{Kv: kv})
}

// Fence sets the member's fence.
func (t *Txn) Fence(epoch, fence int64) {
	t.next.After.Epoch, t.next.After.Fence = epoch, fence
	t.record([]byte(format.KeyFence), format.Pair(epoch, fence))
}

// Slot sets a slot's clock to a stamp that commits, which releases its lock.
func (t *Txn) Slot(slot int, stamp int64) {
	t.Mark(stamp, format.MarkCommitted)
	t.setSlot(slot, stamp)
}

func (t *Txn) setSlot(slot int, clock int64) {
	t.m.slots[slot] = clock
	t.record(format.SlotKey(slot), format.Number(clock))
	delete(t.next.Locks, slot)
}

// Hold locks a slot.
func (t *Txn) Hold(slot int, h format.Holder) {
	t.m.slots[slot] = infinite
	t.record(format.SlotKey(slot), h.Value())
	t.next.Locks[slot] = h
}

// Put gives a key a new value.
func (t *Txn) Put(key string, stamp int64) {
	rev := t.m.State.Rev + 1
	h := format.Header{Stamp: stamp, Create: stamp, VersionBase: int64(t.m.w.Draw(2)) * 3, Lease: int64(t.m.w.Draw(2)) * 77}
	kv := &mvccpb.KeyValue{Key: []byte(key), CreateRevision: rev, ModRevision: rev, Version: 1}
	prev := t.m.keys[key]
	if prev != nil {
		h.Create, kv.CreateRevision, kv.Version = UserView(prev).CreateRevision, prev.CreateRevision, prev.Version+1
	}
	t.m.w.nextValue++
	kv.Value = h.Value(fmt.Appendf(nil, "v%d", t.m.w.nextValue))
	t.name(stamp, format.Name{Touch: format.TouchPut, Key: kv.Key})
	t.next.Events = append(t.next.Events, &mvccpb.Event{Kv: kv, PrevKv: prev})
}

// Del deletes a key, which need not exist.
func (t *Txn) Del(key string, stamp int64) {
	t.name(stamp, format.Name{Touch: format.TouchDelete, Key: []byte(key)})
	t.remove(key, stamp)
}

// DelRange deletes the member's keys from one index to another, inclusive, in one operation.
func (t *Txn) DelRange(from, to int, stamp int64) {
	t.name(stamp, format.Name{Touch: format.TouchDelete, Key: []byte(Key(t.m.ID, from)), End: []byte(Key(t.m.ID, to) + "\x00")})
	for i := from; i <= to; i++ {
		t.remove(Key(t.m.ID, i), stamp)
	}
}

// delRest deletes, in one operation, the keys that the revision has not
// touched.
func (t *Txn) delRest(stamp int64) {
	t.name(stamp, format.Name{Touch: format.TouchDelete, Key: []byte("k"), End: []byte("l")})
	for i := range KeysPerMember {
		if key := Key(t.m.ID, i); !t.touched(key) {
			t.remove(key, stamp)
		}
	}
}

func (t *Txn) remove(key string, stamp int64) {
	prev := t.m.keys[key]
	if prev == nil {
		return
	}
	if t.part != nil {
		t.part.ops[key] = t.part.op
	}
	kv := &mvccpb.KeyValue{Key: []byte(key), ModRevision: t.m.State.Rev + 1}
	t.next.UserEvents = append(t.next.UserEvents, Event{Stamp: stamp, Del: true, Kv: &mvccpb.KeyValue{Key: kv.Key, ModRevision: stamp}})
	t.next.Events = append(t.next.Events, &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: kv, PrevKv: prev})
}

// Commit appends the revision to the member's history.
func (t *Txn) Commit() {
	m := t.m
	t.writeManifests()
	if len(t.next.Events) == 0 {
		return
	}
	if t.highest > m.State.Clock {
		t.next.After.Clock = t.highest
		t.next.Clock = format.ClockRecord{Epoch: m.State.Epoch, Highest: t.highest}
		if m.w.cfg.OneEpoch {
			t.next.Clock.Closed = m.w.KnownClosed()
		}
		t.record([]byte(format.KeyClock), t.next.Clock.Value())
	}
	t.shuffle()
	t.next.After.Rev = m.State.Rev + 1
	deleted := map[string]int64{}
	for _, e := range t.next.UserEvents {
		deleted[string(e.Kv.Key)] = e.Stamp
	}
	t.next.UserEvents = nil
	keys := map[string]*mvccpb.KeyValue{}
	maps.Copy(keys, m.keys)
	for _, ev := range t.next.Events {
		key := string(ev.Kv.Key)
		e := Event{Member: m.ID, Rev: t.next.After.Rev}
		switch {
		case ev.Kv.Key[0] == format.Reserved:
			continue
		case ev.Type == mvccpb.Event_DELETE:
			delete(keys, key)
			e.Del, e.Stamp = true, deleted[key]
			e.Kv = &mvccpb.KeyValue{Key: ev.Kv.Key, ModRevision: e.Stamp}
		default:
			keys[key] = ev.Kv
			e.Kv = UserView(ev.Kv)
			e.Stamp = e.Kv.ModRevision
		}
		e.Prev = m.w.previous(e, ev.PrevKv)
		t.next.UserEvents = append(t.next.UserEvents, e)
	}
	if t.next.Part = t.part; t.part != nil {
		t.assignOrder()
	}
	t.m.w.Committed = append(t.m.w.Committed, t.next.UserEvents...)
	m.keys, m.State = keys, t.next.After
	t.next.Keys, t.next.Slots = keys, maps.Clone(m.slots)
	m.History = append(m.History, t.next)
}

func stampOf(kv *mvccpb.KeyValue) int64 {
	if kv == nil {
		return 0
	}
	return UserView(kv).ModRevision
}

// UserView returns a stored pair as a user sees it.
func UserView(kv *mvccpb.KeyValue) *mvccpb.KeyValue {
	kv = proto.Clone(kv).(*mvccpb.KeyValue)
	if err := format.ToUser(kv); err != nil {
		panic(err)
	}
	return kv
}

func (t *Txn) touched(key string) bool {
	return slices.ContainsFunc(t.next.Events, func(e *mvccpb.Event) bool { return string(e.Kv.Key) == key })
}

func (t *Txn) lockMember(h *format.Holder) {
	t.m.holder = h
	if h == nil {
		t.record([]byte(format.KeyLock), nil)
		delete(t.next.Locks, WholeMember)
		return
	}
	t.record([]byte(format.KeyLock), h.Value())
	t.next.Locks[WholeMember] = *h
}

// assignOrder sets each event's order to the index of its operation.
func (t *Txn) assignOrder() {
	for i := range t.next.UserEvents {
		e := &t.next.UserEvents[i]
		e.order, e.crossMember = t.part.ops[string(e.Kv.Key)], true
	}
}

// shuffle may move records ahead of user events. User events stay in operation
// order.
func (t *Txn) shuffle() {
	if t.m.w.Draw(2) > 0 {
		return
	}
	slices.SortStableFunc(t.next.Events, func(a, b *mvccpb.Event) int { return min(int(a.Kv.Key[0]), 1) - min(int(b.Kv.Key[0]), 1) })
}
