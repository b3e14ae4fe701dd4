package mergedlog

import (
	"errors"
	"fmt"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Append adds the next revisions of a member's stream. It takes ownership of revs, and converts the
// events of users' keys in place to the form that users see. ErrForeignWrite means that metaetcd
// did not write one of the revisions. The log then has the revisions before that one, and the
// caller must end the member's stream. Any other error fails the log.
func (l *Log) Append(member int, revs []MemberRevision) error {
	m := l.members[member]
	m.append.Lock()
	defer m.append.Unlock()
	m.marks = Marks{forever, forever}
	for i := range revs {
		err := m.parser.parse(&revs[i])
		if err == nil && l.cfg.OnEvents != nil && len(m.parser.evs) > 0 {
			l.cfg.OnEvents(m.parser.evs)
		}
		l.mu.Lock()
		if err == nil {
			err = l.err
		}
		if err == nil {
			err = l.integrateLocked(m)
		}
		if err != nil {
			if !errors.Is(err, ErrForeignWrite) {
				l.failLocked(err)
			}
			l.mu.Unlock()
			return err
		}
		l.mu.Unlock()
	}
	if l.cfg.OnMarks != nil && m.marks.Lowest != forever {
		l.cfg.OnMarks(member, m.marks)
	}
	return nil
}

// integrateLocked adds the member revision that m.parser has just parsed to the log, and advances
// the closed revisions.
func (l *Log) integrateLocked(m *member) error {
	p := &m.parser
	if p.rev <= m.Rev {
		if p.empty {
			return nil
		}
		return fmt.Errorf("%w: revision %d after %d", ErrOutOfOrder, p.rev, m.Rev)
	}
	// metaetcd never lowers a fence, so another program must have written this one.
	if p.fenced && (p.epoch < m.Epoch || p.fence < m.Fence) {
		return fmt.Errorf("%w: fence went from %d in epoch %d back to %d in epoch %d at revision %d",
			ErrForeignWrite, m.Fence, m.Epoch, p.fence, p.epoch, p.rev)
	}
	m.Rev = p.rev
	if p.highest > m.Clock {
		l.noteClockLocked(m, p.highest)
		m.index.add(p.rev, p.highest, m.closing.all)
	}
	l.noteLocksLocked(m, p.locks)
	// Apply the marks before the fence. The fence record may begin a new epoch, but the marks
	// belong to the epoch that the member was in before this revision.
	if err := l.noteMarksLocked(m); err != nil {
		return err
	}
	if p.fenced {
		l.noteFenceLocked(m, p.epoch, p.fence)
		if p.exclusive == p.fence {
			m.txnFence = p.fence
		}
	}
	l.noteReachedLocked(m)
	l.advanceLocked()
	l.boundLocked()
	return nil
}

// noteMarksLocked stores the stamps and events of the revision that m.parser has just parsed, until
// W reaches them. It fails with ErrClockBroken if a stamp that is already closed has events.
func (l *Log) noteMarksLocked(m *member) error {
	p := &m.parser
	l.cfg.InDoubt.recordMarks(m.id, m.generation, p.rev, p.marks)
	evs := p.evs
	for _, mk := range p.marks {
		n := 0
		for n < len(evs) && evs[n].Rev == mk.stamp {
			n++
		}
		own := evs[:n:n]
		evs = evs[n:]
		if mk.kind == format.MarkFenced && !m.locks.whole() && mk.stamp > m.txnFence {
			l.fenced.Add(1)
			m.marks.LowestFenced = min(m.marks.LowestFenced, mk.stamp)
		}
		laterPart := mk.kind == format.MarkPart && p.parts[mk.stamp].Index != 0
		if mk.kind != format.MarkAbandoned && !laterPart {
			m.marks.Lowest = min(m.marks.Lowest, mk.stamp)
		}
		if w := l.closed.Load(); l.started && mk.stamp <= w {
			if n > 0 {
				return fmt.Errorf("%w: stamp %d of key %q committed at revision %d, closed up to %d",
					ErrClockBroken, mk.stamp, own[0].Kv.Key, p.rev, w)
			}
			continue // The stamp is already closed, and this late mark has no events, so ignore it.
		}
		if n > 0 && mk.stamp <= m.closing.all {
			return fmt.Errorf("%w: stamp %d of key %q committed at revision %d, the member was closed up to %d",
				ErrClockBroken, mk.stamp, own[0].Kv.Key, p.rev, m.closing.all)
		}
		if n > 0 {
			m.closing.assumed.note(mk.stamp)
		}
		m.tail.add(own)
		if mk.kind == format.MarkPart {
			own = l.partials.add(mk.stamp, *p.parts[mk.stamp], own)
			if own == nil {
				continue // Other parts of this cross-member transaction have not arrived yet.
			}
		}
		l.window.push(mk.stamp, own)
	}
	return nil
}

func (l *Log) noteClockLocked(m *member, stamp int64) {
	m.Clock = max(m.Clock, stamp)
	if stamp > l.highest.Load() {
		l.highest.Store(stamp)
		l.highestWaiters.wake(stamp)
	}
}

// noteFenceLocked advances the member's fence and epoch.
func (l *Log) noteFenceLocked(m *member, epoch, fence int64) {
	m.Epoch, m.Fence = epoch, fence
	if epoch > l.epoch.Load() {
		l.epoch.Store(epoch)
	}
	l.findMinFenceLocked()
}

func (l *Log) findMinFenceLocked() {
	l.minFence = forever
	for _, m := range l.members {
		l.minFence = min(l.minFence, m.fenced())
	}
}

// noteReachedLocked runs when the member's stream may have advanced. It applies the fences
// that FenceHolds reported for revisions up to the stream's position, and wakes the callers
// that wait for those revisions.
func (l *Log) noteReachedLocked(m *member) {
	remaining := m.raises[:0]
	for _, r := range m.raises {
		switch {
		case r.rev > m.Rev:
			remaining = append(remaining, r)
		case r.epoch == m.Epoch && r.fence > m.Fence:
			l.noteFenceLocked(m, m.Epoch, r.fence)
		}
	}
	m.raises = remaining
	l.cfg.InDoubt.advance(m.id, m.generation, m.MemberState)
	m.waiters.wake(m.Rev)
}

// advanceLocked advances W and the members' closed revisions as far as marks and fences allow, and
// releases events. Its cost depends on the number of marks that become closed, not on how far a
// fence jumps. A fence never closes a cross-member transaction of which only some parts have
// arrived.
func (l *Log) advanceLocked() {
	if l.err != nil {
		return
	}
	if l.started {
		l.advanceAllLocked()
	}
	l.closeMembersLocked()
}

// advanceAllLocked advances W over the stamps that have marks or are fenced on all members, and
// releases their events. It stops below the first cross-member transaction with missing parts.
func (l *Log) advanceAllLocked() {
	was := l.closed.Load()
	if l.window.bytes > l.memory.max/backlogDivisor {
		l.memory.backlogEnd = l.highest.Load()
	}
	w := was
	forgotten := false
	partial := l.partials.lowest()
	fenced := min(l.minFence, partial-1)
	for {
		stamp := l.window.lowest()
		evicted := l.window.evicted.lowest()
		if next := min(stamp, evicted); next >= partial || next > max(w, fenced)+1 {
			break
		}
		if evicted <= stamp {
			w = max(w, l.window.evicted[0].to)
			l.window.evicted = l.window.evicted[1:]
			l.memory.forget(w + 1)
			forgotten = true
			continue
		}
		if evs := l.window.pop(); stamp >= l.memory.floor {
			l.memory.release(evs)
		}
		w = max(w, stamp)
	}
	w = max(w, fenced)
	if w == was {
		return
	}
	l.closed.Store(w)
	l.window.seen.drop(w)
	l.evictLocked(forgotten)
	l.waiters.wake(w)
	l.advanced.Notify()
}

func (l *Log) failLocked(err error) {
	if l.err != nil || err == nil {
		return
	}
	l.err = err
	l.waiters.wake(forever)
	l.highestWaiters.wake(forever)
	for _, m := range l.members {
		m.waiters.wake(forever)
		m.closing.waiters.wake(forever)
	}
	l.unlocked.Notify()
	l.advanced.Notify()
	l.moved.Notify()
}
