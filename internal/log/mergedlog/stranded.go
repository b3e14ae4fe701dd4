package mergedlog

import "slices"

// A cross-member transaction is decided on one member, its primary. While the primary is out
// of service, the transaction cannot be finished or aborted. Its locks are stranded, and
// hold back the closed revision of the other members for as long as the outage lasts. A
// backup must continue meanwhile, so it assumes that such a transaction has aborted.

// assumption records up to which revision AssumeClosed has treated one member as closed, and how
// often that has proved wrong.
type assumption struct {
	closed int64 // the highest revision that AssumeClosed has reported as closed
	broken int   // broken counts the writes at or below a.closed that have arrived despite the assumption.
}

// note counts a committed write if its stamp was assumed to be closed already.
func (a *assumption) note(stamp int64) {
	if stamp <= a.closed {
		a.broken++
	}
}

// AssumeClosed reports whether rev is closed on the given members, assuming that no transaction
// commits whose primary is in out, the members that are out of service. If it returns true, it
// remembers rev for BrokenAssumptions. It changes no closed revision.
func (l *Log) AssumeClosed(members, out []int, rev int64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, id := range members {
		m := l.members[id]
		if m.closing.free < rev {
			return false
		}
		for slot, lim := range m.closing.limits {
			stranded := slices.ContainsFunc(out, func(i int) bool { return l.cfg.Numbers[i] == m.locks.bySlot[slot].Primary })
			if lim.at < rev && !stranded {
				return false
			}
		}
	}
	for _, id := range members {
		assumed := &l.members[id].closing.assumed
		assumed.closed = max(assumed.closed, rev)
	}
	return true
}

// BrokenAssumptions counts the writes that have committed on the members at a revision that
// AssumeClosed had reported as closed. That happens when a primary returns to service, and
// had decided to commit its transaction.
func (l *Log) BrokenAssumptions(members []int) (n int) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	for _, id := range members {
		n += l.members[id].closing.assumed.broken
	}
	return n
}
