package mergedlog

import "github.com/metaetcd/metaetcd/internal/format"

// Holders returns the transactions for which WaitUnlocked would wait: those that have locked the
// whole member or one of the slots. A transaction appears once for each of its locks. Holders omits
// locks that belong to no transaction (see format.Holder.Occupies).
func (l *Log) Holders(member int, slots ...int) (holders []format.TxnID) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	for _, slot := range append([]int{WholeMember}, slots...) {
		if h, held := l.members[member].locks.bySlot[slot]; held && !h.Occupies() {
			holders = append(holders, h.ID)
		}
	}
	return holders
}
