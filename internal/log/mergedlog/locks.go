package mergedlog

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Whole is the slot of a lock on a whole member.
const Whole = -1

// Lock says that a transaction across members holds a slot, or a whole member; or that nobody does any more.
type Lock struct {
	Member int
	Slot   int // or Whole
	Held   bool
	format.Holder
}

// locks are a member's locks by slot, as its stream shows them.
type locks map[int]format.Holder

func (ls locks) whole() bool {
	_, held := ls[Whole]
	return held
}

// occupied reports whether a process has locked the member for all its transactions. That ends when somebody wants the clock, and not by
// itself: so it is not waited for as other locks are.
func (ls locks) occupied() bool {
	h, held := ls[Whole]
	return held && h.Occupies()
}

// passing is how many locks there are of single transactions.
func (ls locks) passing() int {
	if ls.occupied() {
		return len(ls) - 1
	}
	return len(ls)
}

// hold reports whether a transaction has locked one of the slots, or the member.
func (ls locks) hold(slots []int) bool {
	return ls.whole() && !ls.occupied() || slices.ContainsFunc(slots, func(s int) bool {
		_, held := ls[s]
		return held
	})
}

func (l *Log) noteLocksLocked(m *member, changes []Lock) {
	released := false
	for _, c := range changes {
		l.noteLimitLocked(m, c)
		n, passing := len(m.locks), m.locks.passing()
		if c.Held {
			m.locks[c.Slot] = c.Holder
		} else {
			delete(m.locks, c.Slot)
		}
		released = released || len(m.locks) < n
		now := m.locks.passing()
		l.locked.Add(int64(now - passing))
		l.occupied.Add(int64(len(m.locks) - now - n + passing))
	}
	if released {
		l.unlocked.Notify()
	}
}

// Locked returns how many locks of transactions the streams show. It is cheap.
func (l *Log) Locked() int { return int(l.locked.Load()) }

// Occupied returns how many members some process occupies, as the streams show it. It is cheap.
func (l *Log) Occupied() int { return int(l.occupied.Load()) }

// Locks returns the locks that the streams show.
func (l *Log) Locks() []Lock {
	l.mu.RLock()
	defer l.mu.RUnlock()
	var out []Lock
	for i, m := range l.members {
		for slot, h := range m.locks {
			out = append(out, Lock{Member: i, Slot: slot, Held: true, Holder: h})
		}
	}
	return out
}

// WaitUnlocked waits until the member's stream has reached the member's revision rev, and shows that no transaction has locked one of the slots, or
// the member. It fails with the context's error or the log's.
func (l *Log) WaitUnlocked(ctx context.Context, member int, rev int64, slots ...int) error {
	return l.waitWhile(ctx, member, rev, func(ls locks) bool { return ls.hold(slots) })
}

// WaitAllUnlocked is WaitUnlocked for all slots of the member.
func (l *Log) WaitAllUnlocked(ctx context.Context, member int, rev int64) error {
	return l.waitWhile(ctx, member, rev, func(ls locks) bool { return ls.passing() > 0 })
}

// WaitLeft waits until the member's stream has reached the member's revision rev, and no process occupies the member. It fails as WaitUnlocked does.
func (l *Log) WaitLeft(ctx context.Context, member int, rev int64) error {
	return l.waitWhile(ctx, member, rev, locks.occupied)
}

// WaitSlotsUnlocked is WaitUnlocked for all slots of a member that the caller itself has locked.
func (l *Log) WaitSlotsUnlocked(ctx context.Context, member int, rev int64) error {
	return l.waitWhile(ctx, member, rev, func(ls locks) bool { return len(ls) > 1 || len(ls) == 1 && !ls.whole() })
}

func (l *Log) waitWhile(ctx context.Context, member int, rev int64, held func(ls locks) bool) error {
	if err := l.WaitReached(ctx, member, rev); err != nil {
		return err
	}
	for {
		changed, err := l.unlockedUnless(func() bool { return !held(l.members[member].locks) })
		if changed == nil {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// unlockedUnless returns what is closed when a lock is released; nil: enough, which is called with mu held, says that none needs to be.
func (l *Log) unlockedUnless(enough func() bool) (<-chan struct{}, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if enough() {
		return nil, nil
	}
	if l.err != nil {
		return nil, l.err
	}
	return l.unlocked.Receive(), nil
}
