package history

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

const keysPerMember = 4 // two keys to a slot

// historyModel is a cluster that obeys the protocol within one epoch: a clock,
// and members with their own histories. Only the goroutine that builds it may
// call the methods that take no lock. If t is nil, nothing is random.
type historyModel struct {
	t         *rapid.T
	members   []*member
	clock     int64
	inFlight  []int64     // stamps
	crossTxns []*crossTxn // in progress
	committed []committedEvent

	mu        sync.Mutex
	compacted int64 // the revision that the user requested
	known     int64 // the compacted revision that the process knows
	plan      []compaction
	tick      int // calls and revisions served so far
}

// compaction is a compaction scheduled for a tick.
type compaction struct {
	tick   int
	rev    int64
	silent bool // the process does not learn of it
	forget bool // the log learns of it
}

type committedEvent struct {
	stamp  int64
	member int
	key    string
	text   string
	value  string // kvString; empty for a delete

	crossMember bool // cross-member events are ordered
	order       int  // by operation index, then by key
}

// byStamp orders events as a replay does. Events of a single-member stamp keep
// their commit order.
func byStamp(a, b committedEvent) int {
	if a.stamp == b.stamp && a.crossMember {
		return cmp.Or(a.order-b.order, strings.Compare(a.key, b.key))
	}
	return cmp.Compare(a.stamp, b.stamp)
}

type member struct {
	w         *historyModel
	id        int
	origin    int64
	fence     int64
	compacted int64 // a member revision; guarded by w.mu
	onCompact func(rev int64)

	slots     map[int]int64     // math.MaxInt64: locked
	locked    map[int]*crossTxn // by slot
	keys      map[string]*mvccpb.KeyValue
	revs      [][]*mvccpb.Event    // by member revision; there is nothing at 0 and 1
	clocks    []format.ClockRecord // by member revision
	states    []map[string]string  // by member revision: user's view
	keyStates []keyStates          // by member revision
}

// keyStates holds what point reads see at a member revision.
type keyStates struct {
	changed map[int]int64 // last change by slot; the fence and the member lock count as WholeMember
	fence   int64
	slots   map[int]int64
	whole   bool
	keys    map[string]*mvccpb.KeyValue
}

func newHistoryModel(t *rapid.T, members int) *historyModel {
	w := &historyModel{t: t, clock: 1}
	for i := range members {
		m := &member{
			w: w, id: i, slots: map[int]int64{}, locked: map[int]*crossTxn{}, keys: map[string]*mvccpb.KeyValue{},
			revs: make([][]*mvccpb.Event, 2), clocks: make([]format.ClockRecord, 2), states: make([]map[string]string, 2), keyStates: make([]keyStates, 2),
		}
		m.create(t != nil && w.draw(2) == 0)
		w.members = append(w.members, m)
	}
	return w
}

// create initializes the member. If used is set, it has earlier foreign
// history.
func (m *member) create(used bool) {
	next := func(clock int64, evs ...*mvccpb.Event) {
		for _, ev := range evs {
			ev.Kv.ModRevision = int64(len(m.revs))
		}
		m.revs, m.clocks, m.states, m.keyStates = append(m.revs, evs), append(m.clocks, format.ClockRecord{Highest: clock}), append(m.states, nil), append(m.keyStates, keyStates{})
	}
	if used {
		next(0, &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte("foreign"), Value: []byte("x")}})
		next(0, &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: []byte("foreign")}})
	}
	rec := func(key string, value []byte) *mvccpb.Event {
		return &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(key), Value: value}}
	}
	next(1, rec(format.KeyFence, format.Pair(0, 0)), rec(format.KeyClock, format.ClockRecord{Highest: 1}.Value()), rec(string(format.SlotKey(0)), format.Number(0)))
	next(1, rec(format.KeyTopology, nil))
	m.origin = m.rev()
}

func (m *member) rev() int64 { return int64(len(m.revs)) - 1 }

func (m *member) state() mergedlog.MemberState {
	return mergedlog.MemberState{Rev: m.rev(), Fence: m.fence, Clock: m.clocks[m.rev()].Highest}
}

func (w *historyModel) draw(n int) int { return rapid.IntRange(0, n-1).Draw(w.t, "n") }

func testSlot(key []byte) int {
	var i, member int
	if _, err := fmt.Sscanf(string(key), "k%d/%d", &i, &member); err != nil {
		panic(err)
	}
	return member*100 + i/2
}

func keyName(member, i int) string { return fmt.Sprintf("k%d/%d", i, member) }

// step performs one random action.
func (w *historyModel) step() {
	m := w.members[w.draw(len(w.members))]
	switch x := w.draw(24); {
	case x < 7:
		for range 1 + w.draw(4) {
			w.clock++
			w.inFlight = append(w.inFlight, w.clock)
		}
	case x < 15:
		t := m.begin()
		for slot := range keysPerMember / 2 {
			if stamp, ok := w.pick(); ok {
				t.operation(stamp, slot)
			}
		}
		t.commit()
	case x < 16:
		if stamp, ok := w.pick(); ok {
			t := m.begin()
			t.exclusive(stamp)
			t.commit()
		}
	case x < 18:
		if stamp, ok := w.pick(); ok {
			t := m.begin()
			t.mark(stamp, format.MarkAbandoned)
			t.commit()
		}
	case x < 19:
		w.pick() // its writer crashes
	case x < 20:
		w.beginCrossTxn()
	case x < 23:
		w.stepCrossTxn()
	default:
		m.raise(1 + int64(w.draw(int(w.clock))))
	}
}

// pick removes an in-flight stamp and returns it, preferring older ones.
func (w *historyModel) pick() (int64, bool) {
	if len(w.inFlight) == 0 {
		return 0, false
	}
	i := min(w.draw(len(w.inFlight)), w.draw(len(w.inFlight)))
	stamp := w.inFlight[i]
	w.inFlight = slices.Delete(w.inFlight, i, i+1)
	return stamp, true
}

// raise raises the fence and returns the revision at which it holds.
func (m *member) raise(fence int64) int64 {
	if m.fence < fence {
		t := m.begin()
		t.raise(fence)
		t.commit()
	}
	return m.rev()
}

// change builds one member revision.
type change struct {
	*member
	rev       int64
	evs       []*mvccpb.Event
	clock     int64
	entries   []format.Mark
	part      *format.Part // set for a cross-member transaction
	op        int          // the part's current operation
	committed []committedEvent
	fenceAt   int64
}

func (m *member) begin() *change {
	return &change{member: m, rev: m.rev() + 1, clock: m.clocks[m.rev()].Highest, fenceAt: m.fence}
}

func (c *change) record(key string, value []byte) {
	c.evs = append(c.evs, &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(key), Value: value, ModRevision: c.rev, CreateRevision: 1, Version: 2}})
}

func (c *change) raise(fence int64) {
	c.fenceAt = fence
	c.record(format.KeyFence, format.Pair(0, fence))
}

// mark adds or updates the manifest's entry for a stamp.
func (c *change) mark(stamp int64, kind format.MarkKind) *format.Mark {
	c.clock = max(c.clock, stamp)
	for i := range c.entries {
		if e := &c.entries[i]; e.Stamp == stamp {
			e.Kind = max(e.Kind, kind)
			return e
		}
	}
	c.entries = append(c.entries, format.Mark{Stamp: stamp, Kind: kind})
	return &c.entries[len(c.entries)-1]
}

func (c *change) name(stamp int64, touch format.Touch, key string) {
	e := c.mark(stamp, format.MarkCommitted)
	n := format.Name{Touch: touch, Op: c.op, Key: []byte(key)}
	if c.w.t != nil && c.w.draw(8) == 0 {
		n.Cut, n.Slot, n.Hash, n.Key = true, testSlot(n.Key), xxhash.Sum64(n.Key), n.Key[:1]
	}
	e.Names = append(e.Names, n)
}

// knownClosed returns a revision that a writer may know to be closed. No stamp
// at or below it can still commit.
func (w *historyModel) knownClosed() int64 {
	closed := w.clock
	for _, stamp := range w.inFlight {
		closed = min(closed, stamp-1)
	}
	for _, x := range w.crossTxns {
		if x.stamp > 0 {
			closed = min(closed, x.stamp-1)
		}
	}
	if w.t != nil && w.draw(2) == 0 {
		closed = int64(w.draw(int(closed) + 1))
	}
	return closed
}

func (c *change) slot(slot int, stamp int64) {
	c.mark(stamp, format.MarkCommitted)
	c.slots[slot] = stamp
	c.record(string(format.SlotKey(slot)), format.Number(stamp))
}

// operation applies one operation to the two keys of a slot.
func (c *change) operation(stamp int64, slot int) {
	a, b := keyName(c.id, 2*slot), keyName(c.id, 2*slot+1)
	name := testSlot([]byte(a))
	switch {
	case c.fence >= stamp:
		c.mark(stamp, format.MarkFenced)
		return
	case c.locked[mergedlog.WholeMember] != nil, c.slots[name] >= stamp, stampOf(c.keys[a]) >= stamp, stampOf(c.keys[b]) >= stamp:
		c.mark(stamp, format.MarkPinned)
		return
	}
	switch c.w.draw(6) {
	case 0, 1, 2:
		c.put(a, stamp)
	case 3:
		c.put(a, stamp)
		c.put(b, stamp)
	case 4:
		c.put(b, stamp)
		c.del(a, stamp)
		c.slot(name, stamp)
	case 5:
		c.delRange(2*slot, 2*slot+1, stamp)
		c.slot(name, stamp)
	}
}

// exclusive applies an exclusive transaction.
func (c *change) exclusive(stamp int64) {
	if c.fence >= stamp || c.clock >= stamp || len(c.locked) > 0 {
		c.mark(stamp, format.MarkPinned)
		return
	}
	first := 0
	if c.w.draw(2) == 0 {
		first = keysPerMember
		c.put(keyName(c.id, 0), stamp)
		c.delRange(1, keysPerMember-1, stamp)
	}
	for i := first; i < keysPerMember; i++ {
		switch c.w.draw(3) {
		case 0:
			c.put(keyName(c.id, i), stamp)
		case 1:
			c.del(keyName(c.id, i), stamp)
		}
	}
	c.mark(stamp, format.MarkExclusive)
	c.raise(stamp)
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

func kvString(kv *mvccpb.KeyValue) string {
	if kv == nil {
		return "none"
	}
	return fmt.Sprintf("%s=%q create=%d mod=%d version=%d", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version)
}

func eventText(del bool, kv, prev *mvccpb.KeyValue) string {
	return fmt.Sprintf("del=%v %s prev %s", del, kvString(kv), kvString(prev))
}

func (c *change) put(key string, stamp int64) {
	c.name(stamp, format.TouchPut, key)
	prev := c.keys[key]
	h := format.Header{Stamp: stamp, Create: stamp}
	kv := &mvccpb.KeyValue{Key: []byte(key), CreateRevision: c.rev, ModRevision: c.rev, Version: 1}
	var before *mvccpb.KeyValue
	if prev != nil {
		before = userView(prev)
		h.Create, kv.CreateRevision, kv.Version = before.CreateRevision, prev.CreateRevision, prev.Version+1
	}
	kv.Value = h.Value(fmt.Appendf(nil, "v%d", stamp))
	c.keys[key] = kv
	c.evs = append(c.evs, &mvccpb.Event{Kv: kv, PrevKv: prev})
	after := userView(kv)
	c.committed = append(c.committed, committedEvent{stamp: stamp, member: c.id, key: key, text: eventText(false, after, before), value: kvString(after)})
}

func (c *change) del(key string, stamp int64) {
	c.name(stamp, format.TouchDelete, key)
	c.remove(key, stamp)
}

// delRange deletes a range of the member's keys in one operation.
func (c *change) delRange(from, to int, stamp int64) {
	e := c.mark(stamp, format.MarkCommitted)
	e.Names = append(e.Names, format.Name{Touch: format.TouchDelete, Key: []byte(keyName(c.id, from)), End: []byte(keyName(c.id, to) + "\x00")})
	for i := from; i <= to; i++ {
		c.remove(keyName(c.id, i), stamp)
	}
}

func (c *change) remove(key string, stamp int64) {
	prev := c.keys[key]
	if prev == nil {
		return
	}
	delete(c.keys, key)
	c.evs = append(c.evs, &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: []byte(key), ModRevision: c.rev}, PrevKv: prev})
	text := eventText(true, &mvccpb.KeyValue{Key: []byte(key), ModRevision: stamp}, userView(prev))
	c.committed = append(c.committed, committedEvent{stamp: stamp, member: c.id, key: key, text: text})
}

// commit appends the revision to the member's history.
func (c *change) commit() {
	if len(c.entries) > 0 {
		if c.part != nil {
			c.entries[0].Part = *c.part
		}
		c.record(format.KeyManifest, format.EncodeManifest(c.entries...))
	}
	if len(c.evs) == 0 {
		return
	}
	clock := c.clocks[c.rev-1]
	if c.clock > clock.Highest {
		clock = format.ClockRecord{Highest: c.clock, Closed: c.w.knownClosed()}
		c.record(format.KeyClock, clock.Value())
	}
	state := map[string]string{}
	for key, kv := range c.keys {
		state[key] = kvString(userView(kv))
	}
	m := c.member
	m.fence = c.fenceAt
	m.revs, m.clocks, m.states = append(m.revs, c.evs), append(m.clocks, clock), append(m.states, state)
	m.keyStates = append(m.keyStates, keyStates{m.changesOf(c.rev, c.evs), m.fence, maps.Clone(m.slots), m.locked[mergedlog.WholeMember] != nil, maps.Clone(m.keys)})
	m.w.committed = append(m.w.committed, c.committed...)
}

// deliverable returns a copy of a member revision that the reader may modify.
func (m *member) deliverable(rev int64, prev bool) mergedlog.MemberRevision {
	r := mergedlog.MemberRevision{Rev: rev}
	for _, ev := range m.revs[rev] {
		ev = proto.Clone(ev).(*mvccpb.Event)
		if !prev {
			ev.PrevKv = nil
		}
		r.Events = append(r.Events, ev)
	}
	return r
}

// serve runs the compactions that are due, and returns the member's compacted
// revision. It is called before each call or revision is served.
func (m *member) serve() int64 {
	w := m.w
	w.mu.Lock()
	defer w.mu.Unlock()
	w.tick++
	for len(w.plan) > 0 && w.plan[0].tick <= w.tick {
		w.compact(w.plan[0])
		w.plan = w.plan[1:]
	}
	return m.compacted
}

func (w *historyModel) compact(c compaction) {
	if c.rev <= w.compacted {
		return
	}
	w.compacted = c.rev
	if !c.silent {
		w.known = c.rev
	}
	for _, m := range w.members {
		m.compacted = max(m.compacted, m.lo(c.rev-1))
		if m.onCompact != nil && c.forget {
			m.onCompact(c.rev)
		}
	}
}

// lo computes lo(r) from its definition.
func (m *member) lo(r int64) int64 {
	lo := m.rev()
	for lo > m.origin && m.clocks[lo].Highest > r {
		lo--
	}
	return lo
}

func (w *historyModel) Compacted() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.known
}
