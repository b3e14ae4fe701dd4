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
func (w *historyModel) cross() {
	x, parts := &crossing{w: w}, 0
	for _, m := range w.members {
		s := &share{m: m, slot: w.draw(keysPerMember / 2), whole: w.draw(4) == 0, again: w.draw(3) == 0}
		if m.locked[mergedlog.WholeMember] != nil || m.locked[s.lock()] != nil || s.whole && len(m.locked) > 0 {
			return
		}
		takes := format.PartCount{Member: m.id + 1, Parts: 1}
		if s.again {
			takes.Parts++
		}
		s.next = parts
		parts += takes.Parts
		x.parts, x.shares = append(x.parts, takes), append(x.shares, s)
	}
	x.holder = format.Holder{ID: format.NewTxnID(), Primary: x.parts[0].Member}
	for _, s := range x.shares {
		s.m.locked[s.lock()] = x
		c := s.m.begin()
		if s.before = c.slots[s.lock()]; s.whole {
			c.record(format.KeyLock, x.holder.Value())
		} else {
			c.hold(s.lock(), x.holder)
		}
		c.commit()
	}
	w.crosses = append(w.crosses, x)
}

// crossTxn is a cross-member transaction in progress.
type crossing struct {
	w      *historyModel
	holder format.Holder
	shares []*share // with parts left to apply
	stamp  int64    // 0 until decided
	parts  []format.PartCount
}

// participant is one member's role in a cross-member transaction.
type share struct {
	m      *member
	slot   int // of its keys
	whole  bool
	again  bool
	before int64 // slot clock before locking
	next   int   // index of its next part

	keys map[string]*mvccpb.KeyValue // before the first of two parts
	done []landing                   // events of the first part
}

// held returns the member's current locks.
func (m *member) held() (out []mergedlog.Lock) {
	for slot, x := range m.locked {
		h := x.holder
		if slices.ContainsFunc(x.shares, func(s *share) bool { return s.m == m && s.done != nil }) {
			h = h.At(1)
		}
		out = append(out, mergedlog.Lock{Member: m.id, Slot: slot, Held: true, Holder: h})
	}
	return out
}

// lock returns the locked slot, or WholeMember.
func (s *share) lock() int {
	if s.whole {
		return mergedlog.WholeMember
	}
	return testSlot([]byte(keyName(s.m.id, 2*s.slot)))
}

// stepCrossTxn decides or aborts a random transaction, or applies one of its
// parts.
func (w *historyModel) proceed() {
	if len(w.crosses) == 0 {
		return
	}
	x := w.crosses[w.draw(len(w.crosses))]
	switch {
	case x.stamp > 0:
		x.land(x.shares[w.draw(len(x.shares))])
	case w.draw(4) == 0:
		for _, s := range x.shares {
			x.unlock(s, nil)
		}
		x.end()
	default:
		x.decide()
	}
}

func (x *crossing) decide() {
	x.w.clock++
	x.stamp = x.w.clock
	x.land(x.shares[0])
}

// finish applies all decided transactions, so that a log can start.
func (w *historyModel) finish() {
	for _, x := range slices.Clone(w.crosses) {
		for x.stamp > 0 && len(x.shares) > 0 {
			x.land(x.shares[0])
		}
	}
}

func (x *crossing) end() {
	x.w.crosses = slices.DeleteFunc(x.w.crosses, func(o *crossing) bool { return o == x })
}

// applyPart applies a participant's next part.
func (x *crossing) land(s *share) {
	a, b := keyName(s.m.id, 2*s.slot), keyName(s.m.id, 2*s.slot+1)
	if s.done == nil {
		s.keys = maps.Clone(s.m.keys)
		s.done = x.part(s, !s.again, func(c *change, do doer) {
			for n, key := range []string{b, a} {
				if x.w.draw(2) == 0 {
					do(n*len(x.w.members)+x.w.draw(len(x.w.members)), func() { c.put(key, x.stamp) })
				}
			}
			if len(c.landed) == 0 {
				do(10*len(x.w.members), func() {
					c.del(a, x.stamp)
					c.del(b, x.stamp)
				})
			}
		})
		if s.done = append([]landing{}, s.done...); s.again {
			return
		}
	} else {
		x.part(s, true, func(c *change, do doer) {
			for n, l := range s.done {
				do(20*len(x.w.members)+n, func() { c.undo(l, s.keys[l.key]) })
			}
		})
	}
	x.shares = slices.DeleteFunc(x.shares, func(o *share) bool { return o == s })
	if len(x.shares) == 0 {
		x.end()
	}
}

// doer runs change as operation op of the transaction.
type doer = func(op int, change func())

// part commits one part, whose operations ops supplies.
func (x *crossing) part(s *share, last bool, ops func(c *change, do doer)) []landing {
	c := s.m.begin()
	c.part = &format.Part{Index: s.next, Counts: x.parts}
	s.next++
	ops(c, func(op int, change func()) {
		before := len(c.landed)
		c.op = max(c.op, op) // names are in the order of the operations
		change()
		for j := range c.landed[before:] {
			c.landed[before+j].parted, c.landed[before+j].order = true, op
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
	return c.landed
}

// unlock releases a participant's lock, in a separate revision if in is nil.
func (x *crossing) unlock(s *share, in *change) {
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
func (c *change) undo(done landing, before *mvccpb.KeyValue) {
	if done.value == "" {
		c.put(done.key, done.stamp)
		return
	}
	c.del(done.key, done.stamp)
	var prev *mvccpb.KeyValue
	if before != nil {
		prev = userView(before)
	}
	c.landed[len(c.landed)-1].text = eventText(true, &mvccpb.KeyValue{Key: []byte(done.key), ModRevision: done.stamp}, prev)
}
