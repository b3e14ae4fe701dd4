package mergedlog

import (
	"fmt"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

const keysPerMember = 4 // two keys to a slot

// logModel is a cluster that obeys the protocol: a clock, and members with
// their own histories.
type logModel struct {
	t         *rapid.T
	members   []*modelMember
	epoch     int64
	clock     int64
	claimed   int // members that the current rebuild has moved to the next epoch, or -1
	inFlight  []allocatedStamp
	committed []modelEvent
	crossTxns []*crossTxn
	onSend    func(member int, f allocatedStamp, txn *pb.TxnRequest)
	nextValue int
}

type allocatedStamp struct{ epoch, stamp int64 }

type modelEvent struct {
	stamp int64
	del   bool
	kv    *mvccpb.KeyValue // user's view
	rev   int64

	crossMember bool // cross-member events are released
	order       int  // by operation index, then by key
}

type modelMember struct {
	id      int
	state   MemberState
	slots   map[int]int64
	holder  *format.Holder // holder of the member lock
	keys    map[string]*mvccpb.KeyValue
	history []modelRev                    // revision i+1 at i
	states  []map[string]*mvccpb.KeyValue // stored form, by revision

	pending []pendingRequest // sent but not yet received
}

// pendingRequest is a stamp and the operation that it will apply, unless
// rejected, to keys i and i+1, which share a slot.
type pendingRequest struct {
	allocatedStamp
	i, kind int
}

type modelRev struct {
	events []*mvccpb.Event
	marks  []modelMark
	evs    []modelEvent // in the order of events
	before MemberState
	after  MemberState
	locks  map[int]format.Holder // after this revision
	part   *modelPart
}

func newLogModel(t *rapid.T, members int) *logModel {
	w := &logModel{t: t, epoch: 1, clock: 1, claimed: -1}
	for i := range members {
		w.members = append(w.members, &modelMember{
			id: i, state: MemberState{Epoch: 1}, slots: map[int]int64{},
			keys: map[string]*mvccpb.KeyValue{}, states: []map[string]*mvccpb.KeyValue{{}},
		})
	}
	return w
}

func (w *logModel) draw(n int) int { return rapid.IntRange(0, n-1).Draw(w.t, "n") }

func (w *logModel) key(member, i int) string { return fmt.Sprintf("k%d/%d", i, member) }

func modelSlot(key []byte) int {
	var i, member int
	if _, err := fmt.Sscanf(string(key), "k%d/%d", &i, &member); err != nil {
		panic(err)
	}
	return member*100 + i/2
}

// step performs one random action.
func (w *logModel) step() {
	m := w.members[w.draw(len(w.members))]
	switch x := w.draw(28); {
	case x < 6:
		w.allocate(1 + w.draw(5))
	case x < 13:
		w.batch(m)
	case x < 14:
		w.exclusive(m)
	case x < 16:
		w.abandon(m)
	case x < 17 && len(w.inFlight) > 0:
		w.pick() // its writer crashes
	case x < 18:
		w.raise(m, w.epoch, 1+int64(w.draw(int(w.clock))))
	case x < 24:
		w.stepCrossTxn()
	case x < 25:
		w.rebuild()
	case x < 26:
		w.send(m)
	default:
		w.arrive(m)
	}
}

func (w *logModel) allocate(n int) {
	if w.claimed >= 0 {
		return
	}
	for range n {
		w.clock++
		w.inFlight = append(w.inFlight, allocatedStamp{w.epoch, w.clock})
	}
}

// pick removes an in-flight stamp and returns it, preferring older ones.
func (w *logModel) pick() allocatedStamp {
	i := min(w.draw(len(w.inFlight)), w.draw(len(w.inFlight)))
	f := w.inFlight[i]
	w.inFlight = slices.Delete(w.inFlight, i, i+1)
	return f
}

// rebuild advances the replacement of a lost coordinator by one step.
func (w *logModel) rebuild() {
	if w.claimed < 0 {
		if w.draw(3) > 0 {
			return
		}
		w.claimed = 0
	}
	if w.claimed < len(w.members) {
		m := w.members[w.claimed]
		t := m.begin()
		t.fence(w.epoch+1, m.state.Fence)
		t.commit(w)
		w.claimed++
		return
	}
	w.epoch++
	w.clock = 1
	for _, m := range w.members {
		w.clock = max(w.clock, m.state.Clock, m.state.Fence)
	}
	w.claimed = -1
}

type raiseReply struct {
	member            int
	epoch, fence, rev int64
}

// raise raises the member's fence. ok is false if the epoch differs.
func (w *logModel) raise(m *modelMember, epoch, fence int64) (r raiseReply, ok bool) {
	if m.state.Epoch != epoch {
		return r, false
	}
	if m.state.Fence < fence {
		t := m.begin()
		t.fence(epoch, fence)
		t.commit(w)
	}
	return raiseReply{m.id, epoch, fence, m.state.Rev}, true
}

func (w *logModel) abandon(m *modelMember) {
	if len(w.inFlight) == 0 {
		return
	}
	if f := w.pick(); f.epoch == m.state.Epoch {
		t := m.begin()
		t.mark(f.stamp, format.MarkAbandoned)
		t.commit(w)
	}
}

// rejectBatch rejects a whole batch. One manifest marks all its stamps.
func (w *logModel) rejectBatch(m *modelMember) {
	var stamps []int64
	for len(stamps) < 3 && len(w.inFlight) > 0 {
		f := w.pick()
		if w.onSend != nil {
			w.onSend(m.id, f, nil)
		}
		if f.epoch == m.state.Epoch {
			stamps = append(stamps, f.stamp)
		}
	}
	if len(stamps) == 0 {
		return
	}
	t := m.begin()
	for _, s := range stamps {
		t.mark(s, format.MarkPinned)
	}
	t.commit(w)
}

// batch commits some stamps on the member, one operation each, on disjoint
// slots.
func (w *logModel) batch(m *modelMember) {
	if w.draw(6) == 0 {
		w.rejectBatch(m)
		return
	}
	t := m.begin()
	free := []int{0, 2}
	for len(free) > 0 && len(w.inFlight) > 0 {
		i := free[0]
		free = free[1:]
		f := w.pick()
		if w.onSend != nil {
			w.onSend(m.id, f, nil)
		}
		if w.draw(8) == 0 || f.epoch != m.state.Epoch {
			continue // lost or from another epoch: no mark
		}
		w.operation(t, f.stamp, i, w.draw(kinds))
	}
	t.commit(w)
}

// send sends the member a request that arrives later.
func (w *logModel) send(m *modelMember) {
	if len(w.inFlight) == 0 {
		return
	}
	r := pendingRequest{w.pick(), 2 * w.draw(2), w.draw(kinds)}
	if w.onSend != nil {
		w.onSend(m.id, r.allocatedStamp, w.wouldPut(m, r))
	}
	m.pending = append(m.pending, r)
}

// arrive delivers a pending request to the member, or loses it.
func (w *logModel) arrive(m *modelMember) {
	if len(m.pending) == 0 {
		return
	}
	i := w.draw(len(m.pending))
	r := m.pending[i]
	m.pending = slices.Delete(m.pending, i, i+1)
	if w.draw(4) == 0 || r.epoch != m.state.Epoch {
		return
	}
	t := m.begin()
	w.operation(t, r.stamp, r.i, r.kind)
	t.commit(w)
}

// wouldPut returns the puts that an operation makes if it commits.
func (w *logModel) wouldPut(m *modelMember, r pendingRequest) *pb.TxnRequest {
	a, b := []byte(w.key(m.id, r.i)), []byte(w.key(m.id, r.i+1))
	slot := format.SlotKey(modelSlot(a))
	keys := [kinds][][]byte{{a}, {a}, {a}, {a, b}, {slot}, {a, slot}, {}}[r.kind]
	txn := &pb.TxnRequest{}
	for i, key := range keys {
		op := kvtest.Put(key, "")
		if i > 0 { // nested puts count too
			op = request.Txn(kvtest.Txn(op))
		}
		txn.Success = append(txn.Success, op)
	}
	return txn
}

// kinds is the number of operation kinds.
const kinds = 7

// operation applies one operation to keys i and i+1, which share a slot.
func (w *logModel) operation(t *modelTxn, stamp int64, i, kind int) {
	m := t.m
	a, b := w.key(m.id, i), w.key(m.id, i+1)
	slot := modelSlot([]byte(a))
	switch {
	case m.state.Fence >= stamp, m.holder != nil:
		t.mark(stamp, format.MarkFenced)
		return
	case m.slots[slot] >= stamp, stampOf(m.keys[a]) >= stamp, stampOf(m.keys[b]) >= stamp:
		t.mark(stamp, format.MarkPinned)
		return
	}
	switch kind {
	case 0, 1, 2:
		t.put(w, a, stamp)
	case 3:
		t.put(w, a, stamp)
		t.put(w, b, stamp)
	case 4:
		t.del(a, stamp)
		t.slot(slot, stamp)
	case 5:
		t.put(w, a, stamp)
		t.del(b, stamp)
		t.slot(slot, stamp)
	case 6:
		t.mark(stamp, format.MarkCommitted)
		t.name(stamp, format.Name{Touch: format.TouchCompare, Key: []byte(a)})
	}
}

// exclusive sends the member an exclusive transaction.
func (w *logModel) exclusive(m *modelMember) {
	if len(w.inFlight) == 0 {
		return
	}
	f := w.pick()
	if f.epoch != m.state.Epoch {
		return
	}
	t := m.begin()
	switch {
	case m.state.Fence >= f.stamp, m.holder != nil:
		t.mark(f.stamp, format.MarkFenced)
	case m.state.Clock >= f.stamp, m.slotLocked():
		t.mark(f.stamp, format.MarkPinned)
	default:
		for i := range keysPerMember {
			switch w.draw(4) {
			case 0:
				t.put(w, w.key(m.id, i), f.stamp)
			case 1, 2:
				t.del(w.key(m.id, i), f.stamp)
			}
		}
		if w.draw(3) == 0 {
			t.delRange(w, f.stamp)
		}
		t.mark(f.stamp, format.MarkExclusive)
		t.fence(f.epoch, f.stamp)
	}
	t.commit(w)
}

func stampOf(kv *mvccpb.KeyValue) int64 {
	if kv == nil {
		return 0
	}
	return userView(kv).ModRevision
}

func userView(kv *mvccpb.KeyValue) *mvccpb.KeyValue {
	kv = proto.Clone(kv).(*mvccpb.KeyValue)
	if err := format.ToUser(kv); err != nil {
		panic(err)
	}
	return kv
}

// modelTxn builds one member revision.
type modelTxn struct {
	m     *modelMember
	rev   modelRev
	clock int64
	part  *modelPart
}

func (m *modelMember) begin() *modelTxn {
	return &modelTxn{m: m, rev: modelRev{before: m.state, after: m.state, locks: cloneLocks(m)}}
}

func (t *modelTxn) record(key, value []byte) {
	kv := &mvccpb.KeyValue{Key: key, Value: value, ModRevision: t.m.state.Rev + 1, CreateRevision: 1, Version: 2}
	t.rev.events = append(t.rev.events, &mvccpb.Event{Kv: kv})
}

func (t *modelTxn) fence(epoch, fence int64) {
	t.rev.after.Epoch, t.rev.after.Fence = epoch, fence
	t.record([]byte(format.KeyFence), format.Pair(epoch, fence))
}

func (t *modelTxn) slot(slot int, stamp int64) {
	t.m.slots[slot] = stamp
	t.mark(stamp, format.MarkCommitted)
	t.record(format.SlotKey(slot), format.Number(stamp))
}

func (t *modelTxn) put(w *logModel, key string, stamp int64) {
	rev := t.m.state.Rev + 1
	h := format.Header{Stamp: stamp, Create: stamp, VersionBase: int64(w.draw(2)) * 3, Lease: int64(w.draw(2)) * 77}
	kv := &mvccpb.KeyValue{Key: []byte(key), CreateRevision: rev, ModRevision: rev, Version: 1}
	prev := t.m.keys[key]
	if prev != nil {
		h.Create, kv.CreateRevision, kv.Version = userView(prev).CreateRevision, prev.CreateRevision, prev.Version+1
	}
	w.nextValue++
	kv.Value = h.Value(fmt.Appendf(nil, "v%d", w.nextValue))
	t.name(stamp, format.Name{Touch: format.TouchPut, Key: kv.Key})
	t.rev.events = append(t.rev.events, &mvccpb.Event{Kv: kv, PrevKv: prev})
}

// del deletes a key, which need not exist.
func (t *modelTxn) del(key string, stamp int64) {
	t.name(stamp, format.Name{Touch: format.TouchDelete, Key: []byte(key)})
	t.remove(key, stamp)
}

// delRange deletes, in one operation, the keys that the revision has not
// touched.
func (t *modelTxn) delRange(w *logModel, stamp int64) {
	t.name(stamp, format.Name{Touch: format.TouchDelete, Key: []byte("k"), End: []byte("l")})
	for i := range keysPerMember {
		if key := w.key(t.m.id, i); !t.touched(key) {
			t.remove(key, stamp)
		}
	}
}

func (t *modelTxn) remove(key string, stamp int64) {
	prev := t.m.keys[key]
	if prev == nil {
		return
	}
	if t.part != nil {
		t.part.ops[key] = t.part.op
	}
	kv := &mvccpb.KeyValue{Key: []byte(key), ModRevision: t.m.state.Rev + 1}
	t.rev.evs = append(t.rev.evs, modelEvent{stamp: stamp, del: true, kv: &mvccpb.KeyValue{Key: kv.Key, ModRevision: stamp}})
	t.rev.events = append(t.rev.events, &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: kv, PrevKv: prev})
}

// commit appends the revision to the member's history.
func (t *modelTxn) commit(w *logModel) {
	m := t.m
	t.writeManifests(w)
	if len(t.rev.events) == 0 {
		return
	}
	if t.clock > m.state.Clock {
		t.rev.after.Clock = t.clock
		t.record([]byte(format.KeyClock), format.ClockRecord{Epoch: m.state.Epoch, Highest: t.clock}.Value())
	}
	t.shuffle(w)
	t.rev.after.Rev = m.state.Rev + 1
	deleted := map[string]int64{}
	for _, e := range t.rev.evs {
		deleted[string(e.kv.Key)] = e.stamp
	}
	t.rev.evs = nil
	keys := maps.Clone(m.keys)
	for _, ev := range t.rev.events {
		key := string(ev.Kv.Key)
		e := modelEvent{rev: t.rev.after.Rev}
		switch {
		case ev.Kv.Key[0] == format.Reserved:
			continue
		case ev.Type == mvccpb.Event_DELETE:
			delete(keys, key)
			e.del, e.stamp = true, deleted[key]
			e.kv = &mvccpb.KeyValue{Key: ev.Kv.Key, ModRevision: e.stamp}
		default:
			keys[key] = ev.Kv
			e.kv = userView(ev.Kv)
			e.stamp = e.kv.ModRevision
		}
		t.rev.evs = append(t.rev.evs, e)
	}
	if t.rev.part = t.part; t.part != nil {
		t.assignOrder()
	}
	w.committed = append(w.committed, t.rev.evs...)
	m.keys, m.state = keys, t.rev.after
	m.states = append(m.states, keys)
	m.history = append(m.history, t.rev)
}

// deliverable returns a copy of a member revision that a log may modify.
func (m *modelMember) deliverable(rev int64) MemberRevision {
	r := MemberRevision{Rev: rev}
	for _, ev := range m.history[rev-1].events {
		r.Events = append(r.Events, proto.Clone(ev).(*mvccpb.Event))
	}
	return r
}
