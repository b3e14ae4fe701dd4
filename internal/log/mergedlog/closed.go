package mergedlog

import (
	"context"
	"fmt"

	"github.com/metaetcd/metaetcd/internal/format"
)

// closing is up to where one member is closed, whatever the others do: no stamp at or below it is still to land there.
//
// A mark closes a stamp wherever it was seen; where the stamp has parts, those of this member have to be seen. What has left no mark is closed
// by this member's own fence. No fence stops a part, but the keys of a part are locked since before its stamp was taken. So a fence is right for
// all keys but those that a transaction has locked which may be decided on another member. These stand, as long as the lock is there,
// at a limit that is below the transaction's stamp: at what this member had seen when the lock came.
type closing struct {
	began   int64 // what is at or below it has landed, but for parts; 0: not begun
	free    int64 // for keys that are not locked; at least W, never decreases
	all     int64 // for all keys; the same
	limits  map[int]limit
	waiters waiters // for free
}

// limit is where the keys of a locked slot, or of the whole member, stand.
type limit struct {
	holder format.TxnID
	at     int64
}

// noteLimitLocked takes a lock that changed hands.
func (l *Log) noteLimitLocked(m *member, c Lock) {
	s, own := &m.closing, c.Primary == l.cfg.Numbers[m.id]
	switch {
	case !c.Held || own && c.Round == 0: // it is decided here, and no fence lets that pass
		delete(s.limits, c.Slot)
	case own && m.parser.part != nil: // it was, and other parts are to follow
		s.limits[c.Slot] = limit{c.ID, m.parser.part.Stamp - 1}
	case s.limits[c.Slot].holder != c.ID:
		at := max(m.Fence, m.Clock, l.closed.Load(), s.of(c.Slot))
		switch {
		case s.began == 0: // it may be older than all that was seen
			at = 0
		case m.locks.occupied(): // so may a transaction that was decided in the occupation
			at = max(s.limits[Whole].at, l.closed.Load())
		}
		s.limits[c.Slot] = limit{c.ID, at}
	}
}

// Begin says that one member is known from c on, though others may not be: every stamp <= c that lands there at all was appended or lies before
// the stream's beginning, but for parts, whose keys are locked. Its fence was seen at c or above (else ErrNotFenced), and it had no stamp
// above c when its stream began (else ErrClockBroken). Start begins with those that have not begun.
func (l *Log) Begin(member int, c int64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.members[member]
	if l.err != nil || m.closing.began > 0 {
		return l.err
	}
	if m.Fence < c {
		return fmt.Errorf("%w: member %d has %d, begin at %d", ErrNotFenced, member, m.Fence, c)
	}
	if m.index.base > c {
		return fmt.Errorf("%w: member %d began with stamp %d, start at %d", ErrClockBroken, member, m.index.base, c)
	}
	m.closing.began = c
	l.advanceLocked()
	return nil
}

// closeMembersLocked moves on what is closed on each member.
func (l *Log) closeMembersLocked() {
	moved := false
	for _, m := range l.members {
		s := &m.closing
		if s.began == 0 {
			continue
		}
		if free := l.freeLocked(m); free > s.free {
			s.free, moved = free, true
			s.waiters.wake(free)
		}
		// A part up to where it has begun lies before the stream, or its keys are locked.
		all := min(s.free, l.partials.lowestOn(l.cfg.Numbers[m.id], s.began)-1)
		for _, lim := range s.limits {
			all = min(all, lim.at)
		}
		if all = max(s.all, all, l.closed.Load()); all > s.all {
			s.all, moved = all, true
		}
	}
	if moved {
		l.moved.Notify()
	}
}

// freeLocked finds out up to where a member is closed for keys that are not locked. The cost is that of the runs of stamps passed.
func (l *Log) freeLocked(m *member) int64 {
	w := max(m.closing.free, l.closed.Load(), m.Fence)
	for {
		if to := l.window.seen.endOf(w + 1); to > w {
			w = to
		} else if l.partials.seenOn(w+1, l.cfg.Numbers[m.id]) {
			w++
		} else {
			return w
		}
	}
}

// MissingOn returns the lowest stamp that is not closed on a member, but for keys that are locked.
func (l *Log) MissingOn(member int) int64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.members[member].closing.free + 1
}

// anySlot is a range of keys that do not share a slot.
const anySlot = Whole

// closedOnLocked is up to where a member is closed for the keys of a slot, or for all of its keys.
func (l *Log) closedOnLocked(m *member, slot int) int64 {
	if slot == anySlot {
		return max(m.closing.all, l.closed.Load())
	}
	return max(m.closing.of(slot), l.closed.Load())
}

// of is up to where the keys of a slot are closed; of Whole: those of slots that are not locked.
func (s *closing) of(slot int) int64 {
	if len(s.limits) == 0 {
		return s.all
	}
	r := s.free
	for _, slot := range []int{slot, Whole} {
		if lim, held := s.limits[slot]; held {
			r = min(r, lim.at)
		}
	}
	return max(r, s.all)
}

// slotOf is the slot that all keys of a range are in, or anySlot.
func (l *Log) slotOf(key, end []byte) int {
	if slot, shared := l.cfg.OneSlot(key, end); shared {
		return slot
	}
	return anySlot
}

// Moved is Advanced, and its channel is also closed when more is closed on some member alone.
func (l *Log) Moved() <-chan struct{} { return l.next(l.moved) }

// ClosedFor returns up to where a range of keys is closed which lies on some members: nothing at or below it can land there any more. It is at
// least W, and above it where another member holds up W.
func (l *Log) ClosedFor(members []int, key, end []byte) int64 {
	slot := l.slotOf(key, end)
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.closedForLocked(members, slot)
}

func (l *Log) closedForLocked(members []int, slot int) int64 {
	if len(members) == 0 {
		return l.closed.Load()
	}
	r := int64(forever)
	for _, id := range members {
		r = min(r, l.closedOnLocked(l.members[id], slot))
	}
	return r
}

// WaitClosedFor waits until ClosedFor is at or above rev. It fails with the context's error or the log's.
func (l *Log) WaitClosedFor(ctx context.Context, members []int, key, end []byte, rev int64) error {
	if l.closed.Load() >= rev {
		return nil
	}
	slot := l.slotOf(key, end)
	for _, id := range members {
		m := l.members[id]
		if err := l.wait(ctx, &m.closing.waiters, rev, func() int64 { return m.closing.free }); err != nil {
			return err
		}
		if err := l.waitLimit(ctx, m, slot, rev); err != nil {
			return err
		}
	}
	return nil
}

// waitLimit waits while locks hold up a slot of a member below a revision.
func (l *Log) waitLimit(ctx context.Context, m *member, slot int, rev int64) error {
	for {
		advanced := l.Advanced()
		unlocked, err := l.unlockedUnless(func() bool { return l.closedOnLocked(m, slot) >= rev })
		if unlocked == nil {
			return err
		}
		select {
		case <-unlocked:
		case <-advanced:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
