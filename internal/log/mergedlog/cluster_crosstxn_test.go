package mergedlog

import (
	"fmt"
	"maps"
	"math"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

const infinite = int64(math.MaxInt64) // the clock of a locked slot

// crossTxn is a cross-member transaction in the model: its locks and, once it
// is decided, the parts to apply.
type crossTxn struct {
	holder       format.Holder
	participants []*participant
	stamp        int64 // 0 until decided
	epoch        int64
	ops          int // last operation index used
}

type participant struct {
	m      *modelMember
	whole  bool
	slots  []int // each slot's first key: 0 or 2
	clocks []int64
	rounds int // number of parts
	at     int // parts applied so far
	put    map[string]bool
}

func (s *participant) applied() bool { return s.at == s.rounds }

// stepCrossTxn starts a cross-member transaction or advances one by a step.
func (w *logModel) stepCrossTxn() {
	if len(w.crossTxns) == 0 || w.draw(4) == 0 {
		w.lock()
		return
	}
	i := w.draw(len(w.crossTxns))
	x := w.crossTxns[i]
	switch {
	case x.stamp > 0:
		w.applyPart(x, x.participants[w.draw(len(x.participants))])
	case w.draw(5) == 0:
		for _, s := range x.participants {
			if s.whole || w.draw(2) == 0 {
				w.unlock(s)
			} else {
				w.abort(s)
			}
		}
		w.crossTxns = slices.Delete(w.crossTxns, i, i+1)
	default:
		w.decide(x)
	}
}

// lock starts a transaction on slots and members that are unlocked.
func (w *logModel) lock() {
	x := &crossTxn{holder: format.Holder{ID: format.NewTxnID()}}
	for _, m := range w.members {
		s := &participant{m: m, whole: w.draw(3) == 0, rounds: 1 + w.draw(4)/2, put: map[string]bool{}}
		for _, i := range []int{0, 2} {
			if !s.whole && w.draw(2) == 0 {
				s.slots = append(s.slots, i)
			}
		}
		free := m.holder == nil && !slices.ContainsFunc(s.slots, func(i int) bool { return m.slots[w.slotAt(m, i)] == infinite })
		free = free && (!s.whole || !m.slotLocked())
		if !free || !s.whole && len(s.slots) == 0 {
			continue
		}
		if len(x.participants) == 0 {
			x.holder.Primary = m.id + 1
		}
		t := m.begin()
		if s.whole {
			t.lockMember(&x.holder)
		}
		for _, i := range s.slots {
			slot := w.slotAt(m, i)
			s.clocks = append(s.clocks, m.slots[slot])
			t.lockSlot(slot, infinite, x.holder.Value())
			t.rev.locks[slot] = x.holder
		}
		t.commit(w)
		x.participants = append(x.participants, s)
	}
	if len(x.participants) > 0 {
		w.crossTxns = append(w.crossTxns, x)
	}
}

func (w *logModel) slotAt(m *modelMember, i int) int { return modelSlot([]byte(w.key(m.id, i))) }

func (m *modelMember) slotLocked() bool {
	for _, clock := range m.slots {
		if clock == infinite {
			return true
		}
	}
	return false
}

// unlock releases the locks and restores the slot clocks, as the writer does.
func (w *logModel) unlock(s *participant) {
	t := s.m.begin()
	if s.whole {
		t.lockMember(nil)
	}
	for j, i := range s.slots {
		slot := w.slotAt(s.m, i)
		t.lockSlot(slot, s.clocks[j], format.Number(s.clocks[j]))
		delete(t.rev.locks, slot)
	}
	t.commit(w)
}

// abort releases the slots of a crashed writer's transaction at a new stamp.
func (w *logModel) abort(s *participant) {
	if w.claimed >= 0 {
		w.unlock(s)
		return
	}
	w.clock++
	t := s.m.begin()
	for _, i := range s.slots {
		slot := w.slotAt(s.m, i)
		t.slot(slot, w.clock)
		t.mark(w.clock, format.MarkTaken)
		delete(t.rev.locks, slot)
	}
	t.commit(w)
}

// decide allocates a stamp and applies the primary's part, unless the
// coordinator is unavailable.
func (w *logModel) decide(x *crossTxn) {
	if w.claimed >= 0 {
		return
	}
	w.clock++
	f := allocatedStamp{w.epoch, w.clock}
	primary := x.participants[0]
	if w.onSend != nil {
		w.onSend(primary.m.id, f, nil)
	}
	if w.draw(4) == 0 { // a fence wins the race
		w.raise(primary.m, w.epoch, f.stamp)
		t := primary.m.begin()
		t.mark(f.stamp, format.MarkFenced)
		t.commit(w)
		return
	}
	x.stamp, x.epoch = f.stamp, f.epoch
	w.applyPart(x, primary)
}

// applyPart applies a participant's next part, regardless of the epoch and the
// fence. The last part releases the locks.
func (w *logModel) applyPart(x *crossTxn, s *participant) {
	if s.applied() {
		return
	}
	t := s.m.begin()
	t.part = &modelPart{stamp: x.stamp, ops: map[string]int{}}
	for _, o := range x.participants {
		if o == s {
			t.part.Index = t.part.Total() + o.at
		}
		t.part.Counts = append(t.part.Counts, format.PartCount{Member: o.m.id + 1, Parts: o.rounds})
	}
	s.at++
	firsts := s.slots
	if s.whole {
		firsts = []int{0, 2}
	}
	w.partOps(x, s, t, firsts)
	w.passLocks(x, s, t)
	t.mark(x.stamp, format.MarkPart)
	t.commit(w)
	if !slices.ContainsFunc(x.participants, func(s *participant) bool { return !s.applied() }) {
		w.crossTxns = slices.DeleteFunc(w.crossTxns, func(o *crossTxn) bool { return o == x })
	}
}

// passLocks releases the locks or passes them to the next part.
func (w *logModel) passLocks(x *crossTxn, s *participant, t *modelTxn) {
	next := x.holder.At(s.at)
	switch {
	case !s.whole:
	case !s.applied():
		t.lockMember(&next)
	default:
		t.lockMember(nil)
		if s.m.state.Epoch == x.epoch && s.m.state.Fence < x.stamp {
			t.fence(x.epoch, x.stamp)
		}
	}
	for _, i := range s.slots {
		slot := w.slotAt(s.m, i)
		if s.applied() {
			t.slot(slot, x.stamp)
			delete(t.rev.locks, slot)
		} else {
			t.lockSlot(slot, infinite, next.Value())
			t.rev.locks[slot] = next
		}
	}
}

// partOps writes to the keys of some slots. Each operation belongs to one part,
// except a range delete that the last parts of all members share. A key is put
// at most once, and no part both puts and deletes it.
func (w *logModel) partOps(x *crossTxn, s *participant, t *modelTxn, firsts []int) {
	all := 1000 // index of the final range delete
	for _, i := range firsts {
		a, b := w.key(t.m.id, i), w.key(t.m.id, i+1)
		switch w.draw(4) {
		case 0:
			w.partPut(x, s, t, a)
			w.partOp(x, t, func() { t.del(b, x.stamp) })
		case 1:
			w.partPut(x, s, t, b)
			w.partPut(x, s, t, a)
		}
	}
	if !s.applied() || w.draw(2) > 0 {
		return
	}
	if t.part.op = all; len(firsts) == keysPerMember/2 {
		t.delRange(w, x.stamp)
		return
	}
	for i := range keysPerMember {
		if key := w.key(t.m.id, i); slices.Contains(firsts, i&^1) && !t.touched(key) {
			t.del(key, x.stamp)
		}
	}
}

// partPut puts a key, or deletes it if the transaction has already put it.
func (w *logModel) partPut(x *crossTxn, s *participant, t *modelTxn, key string) {
	w.partOp(x, t, func() {
		if s.put[key] {
			t.del(key, x.stamp)
			return
		}
		t.put(w, key, x.stamp)
		s.put[key] = true
	})
}

func (w *logModel) partOp(x *crossTxn, t *modelTxn, do func()) {
	x.ops += 1 + w.draw(3) // leave gaps for other members
	t.part.op = x.ops
	do()
}

func (t *modelTxn) touched(key string) bool {
	return slices.ContainsFunc(t.rev.events, func(e *mvccpb.Event) bool { return string(e.Kv.Key) == key })
}

func (t *modelTxn) lockSlot(slot int, clock int64, value []byte) {
	t.m.slots[slot] = clock
	t.record(format.SlotKey(slot), value)
}

func (t *modelTxn) lockMember(h *format.Holder) {
	t.m.holder = h
	if h == nil {
		t.record([]byte(format.KeyLock), nil)
		delete(t.rev.locks, WholeMember)
		return
	}
	t.record([]byte(format.KeyLock), h.Value())
	t.rev.locks[WholeMember] = *h
}

// assignOrder sets each event's order to the index of its operation.
func (t *modelTxn) assignOrder() {
	for i := range t.rev.evs {
		e := &t.rev.evs[i]
		e.order, e.crossMember = t.part.ops[string(e.kv.Key)], true
	}
}

// finishDecided applies the missing parts of transactions decided at or below
// c, as a starting process does.
func (w *logModel) finishDecided(c int64) {
	for _, x := range slices.Clone(w.crossTxns) {
		if x.stamp > 0 && x.stamp <= c {
			for _, s := range x.participants {
				for !s.applied() {
					w.applyPart(x, s)
				}
			}
		}
	}
}

// heldAt returns a member's locks at a member revision.
func (m *modelMember) heldAt(rev int64) map[int]format.Holder {
	if rev == 0 {
		return nil
	}
	return m.history[rev-1].locks
}

func (m *modelMember) held() (out []Lock) {
	for slot, h := range m.heldAt(m.state.Rev) {
		out = append(out, Lock{Member: m.id, Slot: slot, Held: true, Holder: h})
	}
	return out
}

func lockStrings(ls []Lock) (out []string) {
	for _, l := range ls {
		out = append(out, fmt.Sprintf("%d/%d by %x of %d in round %d held=%v", l.Member, l.Slot, l.ID, l.Primary, l.Round, l.Held))
	}
	slices.Sort(out)
	return out
}

// locksSeen returns the locks held at the streams' positions.
func (m *model) locksSeen() (out []Lock) {
	for i, wm := range m.w.members {
		for slot, h := range wm.heldAt(m.at[i].Rev) {
			out = append(out, Lock{Member: i, Slot: slot, Held: true, Holder: h})
		}
	}
	return out
}

// partial reports whether some but not all parts of a stamp were delivered.
func (m *model) partial(stamp int64) bool {
	p := m.parts[stamp]
	return p != nil && slices.Contains(p, false)
}

// notePart records that a part was delivered.
func (m *model) notePart(p *modelPart) {
	if p == nil {
		return
	}
	if m.parts[p.stamp] == nil {
		m.parts[p.stamp] = make([]bool, p.Total())
	}
	m.parts[p.stamp][p.Index] = true
}

func cloneLocks(m *modelMember) map[int]format.Holder {
	if ls := m.heldAt(m.state.Rev); ls != nil {
		return maps.Clone(ls)
	}
	return map[int]format.Holder{}
}

// shuffle may move records ahead of user events. User events stay in operation
// order.
func (t *modelTxn) shuffle(w *logModel) {
	if w.draw(2) > 0 {
		return
	}
	slices.SortStableFunc(t.rev.events, func(a, b *mvccpb.Event) int { return min(int(a.Kv.Key[0]), 1) - min(int(b.Kv.Key[0]), 1) })
}
