package logmodel

import (
	"math"
	"slices"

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
	m      *Member
	whole  bool
	slots  []int // each slot's first key: 0 or 2
	clocks []int64
	rounds int // number of parts
	at     int // parts applied so far
	wasPut map[string]bool
}

func (s *participant) applied() bool { return s.at == s.rounds }

// stepCrossTxn starts a cross-member transaction or advances one by a step.
func (w *Cluster) stepCrossTxn() {
	if len(w.crossTxns) == 0 || w.Draw(4) == 0 {
		w.lock()
		return
	}
	i := w.Draw(len(w.crossTxns))
	x := w.crossTxns[i]
	switch {
	case x.stamp > 0:
		w.applyPart(x, x.participants[w.Draw(len(x.participants))])
	case w.Draw(5) == 0:
		for _, s := range x.participants {
			if s.whole || w.Draw(2) == 0 {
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
func (w *Cluster) lock() {
	x := &crossTxn{holder: format.Holder{ID: format.NewTxnID()}}
	for _, m := range w.Members {
		s := &participant{m: m, whole: w.Draw(3) == 0, rounds: 1 + w.Draw(4)/2, wasPut: map[string]bool{}}
		for _, i := range []int{0, 2} {
			if !s.whole && w.Draw(2) == 0 {
				s.slots = append(s.slots, i)
			}
		}
		free := m.holder == nil && !slices.ContainsFunc(s.slots, func(i int) bool { return m.slots[w.slotAt(m, i)] == infinite })
		free = free && (!s.whole || !m.slotLocked())
		if !free || !s.whole && len(s.slots) == 0 {
			continue
		}
		if len(x.participants) == 0 {
			x.holder.Primary = m.ID + 1
		}
		t := m.Begin()
		if s.whole {
			t.lockMember(&x.holder)
		}
		for _, i := range s.slots {
			slot := w.slotAt(m, i)
			s.clocks = append(s.clocks, m.slots[slot])
			t.Hold(slot, x.holder)
		}
		t.Commit()
		x.participants = append(x.participants, s)
	}
	if len(x.participants) > 0 {
		w.crossTxns = append(w.crossTxns, x)
	}
}

func (w *Cluster) slotAt(m *Member, i int) int { return SlotOf([]byte(Key(m.ID, i))) }

func (m *Member) slotLocked() bool {
	for _, clock := range m.slots {
		if clock == infinite {
			return true
		}
	}
	return false
}

// unlock releases the locks and restores the slot clocks, as the writer does.
func (w *Cluster) unlock(s *participant) {
	t := s.m.Begin()
	if s.whole {
		t.lockMember(nil)
	}
	for j, i := range s.slots {
		slot := w.slotAt(s.m, i)
		t.setSlot(slot, s.clocks[j])
	}
	t.Commit()
}

// abort releases the slots of a crashed writer's transaction at a new stamp.
func (w *Cluster) abort(s *participant) {
	if w.Rebuilding() {
		w.unlock(s)
		return
	}
	w.Clock++
	t := s.m.Begin()
	for _, i := range s.slots {
		slot := w.slotAt(s.m, i)
		t.Slot(slot, w.Clock)
		t.Mark(w.Clock, format.MarkTaken)
	}
	t.Commit()
}

// decide allocates a stamp and applies the primary's part, unless the
// coordinator is unavailable.
func (w *Cluster) decide(x *crossTxn) {
	if w.Rebuilding() {
		return
	}
	w.Clock++
	f := Allocation{w.Epoch, w.Clock}
	primary := x.participants[0]
	if w.OnSend != nil {
		w.OnSend(primary.m.ID, f, nil)
	}
	if w.Draw(4) == 0 { // a fence wins the race
		w.Raise(primary.m, w.Epoch, f.Stamp)
		t := primary.m.Begin()
		t.Mark(f.Stamp, format.MarkFenced)
		t.Commit()
		return
	}
	x.stamp, x.epoch = f.Stamp, f.Epoch
	w.applyPart(x, primary)
}

// applyPart applies a participant's next part, regardless of the epoch and the
// fence. The last part releases the locks.
func (w *Cluster) applyPart(x *crossTxn, s *participant) {
	if s.applied() {
		return
	}
	t := s.m.Begin()
	t.SetPart(x.stamp, format.Part{})
	for _, o := range x.participants {
		if o == s {
			t.part.Index = t.part.Total() + o.at
		}
		t.part.Counts = append(t.part.Counts, format.PartCount{Member: o.m.ID + 1, Parts: o.rounds})
	}
	s.at++
	firsts := s.slots
	if s.whole {
		firsts = []int{0, 2}
	}
	w.partOps(x, s, t, firsts)
	w.passLocks(x, s, t)
	t.Commit()
	if !slices.ContainsFunc(x.participants, func(s *participant) bool { return !s.applied() }) {
		w.crossTxns = slices.DeleteFunc(w.crossTxns, func(o *crossTxn) bool { return o == x })
	}
}

// passLocks releases the locks or passes them to the next part.
func (w *Cluster) passLocks(x *crossTxn, s *participant, t *Txn) {
	next := x.holder.At(s.at)
	switch {
	case !s.whole:
	case !s.applied():
		t.lockMember(&next)
	default:
		t.lockMember(nil)
		if s.m.State.Epoch == x.epoch && s.m.State.Fence < x.stamp {
			t.Fence(x.epoch, x.stamp)
		}
	}
	for _, i := range s.slots {
		slot := w.slotAt(s.m, i)
		if s.applied() {
			t.Slot(slot, x.stamp)
		} else {
			t.Hold(slot, next)
		}
	}
}

// partOps writes to the keys of some slots. Each operation belongs to one part,
// except a range delete that the last parts of all members share. A key is put
// at most once, and no part both puts and deletes it.
func (w *Cluster) partOps(x *crossTxn, s *participant, t *Txn, firsts []int) {
	all := 1000 // index of the final range delete
	for _, i := range firsts {
		a, b := Key(t.m.ID, i), Key(t.m.ID, i+1)
		switch w.Draw(4) {
		case 0:
			w.partPut(x, s, t, a)
			w.partOp(x, t, func() { t.Del(b, x.stamp) })
		case 1:
			w.partPut(x, s, t, b)
			w.partPut(x, s, t, a)
		}
	}
	if !s.applied() || w.Draw(2) > 0 {
		return
	}
	if t.part.op = all; len(firsts) == KeysPerMember/2 {
		t.delRest(x.stamp)
		return
	}
	for i := range KeysPerMember {
		if key := Key(t.m.ID, i); slices.Contains(firsts, i&^1) && !t.touched(key) {
			t.Del(key, x.stamp)
		}
	}
}

// partPut puts a key, or deletes it if the transaction has already put it.
func (w *Cluster) partPut(x *crossTxn, s *participant, t *Txn, key string) {
	w.partOp(x, t, func() {
		if s.wasPut[key] {
			t.Del(key, x.stamp)
			return
		}
		t.Put(key, x.stamp)
		s.wasPut[key] = true
	})
}

func (w *Cluster) partOp(x *crossTxn, t *Txn, do func()) {
	x.ops += 1 + w.Draw(3) // leave gaps for other members
	t.part.op = x.ops
	do()
}

// FinishDecided applies the missing parts of transactions decided at or below
// c, as a starting process does.
func (w *Cluster) FinishDecided(c int64) {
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
