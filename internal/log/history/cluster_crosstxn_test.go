package history

import (
	"maps"
	"math"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// beginCrossTxn starts a cross-member transaction by locking a slot of each
// member, or the whole member, unless one is already locked. The operations go
// to the members in turn, followed by a range delete that spans them all. Some
// members get a second part that reverses the puts and deletes of the first.
func (w *historyModel) beginCrossTxn() {
	x, parts := &crossTxn{w: w}, 0
	for _, m := range w.members {
		s := &participant{m: m, slot: w.draw(keysPerMember / 2), whole: w.draw(4) == 0, twoParts: w.draw(3) == 0}
		if m.locked[mergedlog.WholeMember] != nil || m.locked[s.lock()] != nil || s.whole && len(m.locked) > 0 {
			return
		}
		takes := format.PartCount{Member: m.id + 1, Parts: 1}
		if s.twoParts {
			takes.Parts++
		}
		s.next = parts
		parts += takes.Parts
		x.parts, x.participants = append(x.parts, takes), append(x.participants, s)
	}
	x.holder = format.Holder{ID: format.NewTxnID(), Primary: x.parts[0].Member}
	for _, s := range x.participants {
		s.m.locked[s.lock()] = x
		c := s.m.begin()
		if s.before = c.slots[s.lock()]; s.whole {
			c.record(format.KeyLock, x.holder.Value())
		} else {
			c.hold(s.lock(), x.holder)
		}
		c.commit()
	}
	w.crossTxns = append(w.crossTxns, x)
}

// crossTxn is a cross-member transaction in progress.
type crossTxn struct {
	w            *historyModel
	holder       format.Holder
	participants []*participant // with parts left to apply
	stamp        int64          // 0 until decided
	parts        []format.PartCount
}

// participant is one member's role in a cross-member transaction.
type participant struct {
	m        *member
	slot     int // of its keys
	whole    bool
	twoParts bool
	before   int64 // slot clock before locking
	next     int   // index of its next part

	keys map[string]*mvccpb.KeyValue // before the first of two parts
	done []committedEvent            // events of the first part
}

// held returns the member's current locks.
func (m *member) held() (out []mergedlog.Lock) {
	for slot, x := range m.locked {
		h := x.holder
		if slices.ContainsFunc(x.participants, func(s *participant) bool { return s.m == m && s.done != nil }) {
			h = h.At(1)
		}
		out = append(out, mergedlog.Lock{Member: m.id, Slot: slot, Held: true, Holder: h})
	}
	return out
}

// lock returns the locked slot, or WholeMember.
func (s *participant) lock() int {
	if s.whole {
		return mergedlog.WholeMember
	}
	return testSlot([]byte(keyName(s.m.id, 2*s.slot)))
}

// stepCrossTxn decides or aborts a random transaction, or applies one of its
// parts.
func (w *historyModel) stepCrossTxn() {
	if len(w.crossTxns) == 0 {
		return
	}
	x := w.crossTxns[w.draw(len(w.crossTxns))]
	switch {
	case x.stamp > 0:
		x.applyPart(x.participants[w.draw(len(x.participants))])
	case w.draw(4) == 0:
		for _, s := range x.participants {
			x.unlock(s, nil)
		}
		x.end()
	default:
		x.decide()
	}
}

func (x *crossTxn) decide() {
	x.w.clock++
	x.stamp = x.w.clock
	x.applyPart(x.participants[0])
}

// finish applies all decided transactions, so that a log can start.
func (w *historyModel) finish() {
	for _, x := range slices.Clone(w.crossTxns) {
		for x.stamp > 0 && len(x.participants) > 0 {
			x.applyPart(x.participants[0])
		}
	}
}

func (x *crossTxn) end() {
	x.w.crossTxns = slices.DeleteFunc(x.w.crossTxns, func(o *crossTxn) bool { return o == x })
}

// applyPart applies a participant's next part.
func (x *crossTxn) applyPart(s *participant) {
	a, b := keyName(s.m.id, 2*s.slot), keyName(s.m.id, 2*s.slot+1)
	if s.done == nil {
		s.keys = maps.Clone(s.m.keys)
		s.done = x.part(s, !s.twoParts, func(c *change, do doer) {
			for n, key := range []string{b, a} {
				if x.w.draw(2) == 0 {
					do(n*len(x.w.members)+x.w.draw(len(x.w.members)), func() { c.put(key, x.stamp) })
				}
			}
			if len(c.committed) == 0 {
				do(10*len(x.w.members), func() {
					c.del(a, x.stamp)
					c.del(b, x.stamp)
				})
			}
		})
		if s.done = append([]committedEvent{}, s.done...); s.twoParts {
			return
		}
	} else {
		x.part(s, true, func(c *change, do doer) {
			for n, l := range s.done {
				do(20*len(x.w.members)+n, func() { c.undo(l, s.keys[l.key]) })
			}
		})
	}
	x.participants = slices.DeleteFunc(x.participants, func(o *participant) bool { return o == s })
	if len(x.participants) == 0 {
		x.end()
	}
}

// doer runs change as operation op of the transaction.
type doer = func(op int, change func())

// part commits one part, whose operations ops supplies.
func (x *crossTxn) part(s *participant, last bool, ops func(c *change, do doer)) []committedEvent {
	c := s.m.begin()
	c.part = &format.Part{Index: s.next, Counts: x.parts}
	s.next++
	ops(c, func(op int, change func()) {
		before := len(c.committed)
		c.op = max(c.op, op) // names are in the order of the operations
		change()
		for j := range c.committed[before:] {
			c.committed[before+j].crossMember, c.committed[before+j].order = true, op
		}
	})
	c.mark(x.stamp, format.MarkPart)
	if last {
		x.unlock(s, c)
	} else if s.whole {
		c.record(format.KeyLock, x.holder.At(1).Value())
	} else {
		c.hold(s.lock(), x.holder.At(1))
	}
	c.commit()
	return c.committed
}

// unlock releases a participant's lock, in a separate revision if in is nil.
func (x *crossTxn) unlock(s *participant, in *change) {
	c, clock := in, x.stamp
	if c == nil {
		c, clock = s.m.begin(), s.before
	}
	delete(s.m.locked, s.lock())
	switch {
	case !s.whole:
		c.slots[s.lock()] = clock
		c.record(string(format.SlotKey(s.lock())), format.Number(clock))
	default:
		c.record(format.KeyLock, nil)
		if in != nil && c.fence < x.stamp {
			c.raise(x.stamp)
		}
	}
	if in == nil {
		c.commit()
	}
}

// hold locks a slot.
func (c *change) hold(slot int, h format.Holder) {
	c.slots[slot] = math.MaxInt64
	c.record(string(format.SlotKey(slot)), h.Value())
}

// undo deletes a key that the transaction put, or puts a key that it deleted.
// The previous value dates from before the transaction.
func (c *change) undo(done committedEvent, before *mvccpb.KeyValue) {
	if done.value == "" {
		c.put(done.key, done.stamp)
		return
	}
	c.del(done.key, done.stamp)
	var prev *mvccpb.KeyValue
	if before != nil {
		prev = userView(before)
	}
	c.committed[len(c.committed)-1].text = eventText(true, &mvccpb.KeyValue{Key: []byte(done.key), ModRevision: done.stamp}, prev)
}
