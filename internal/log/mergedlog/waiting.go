package mergedlog

// Blocked reports whether an event or a caller of WaitClosed waits above W.
func (l *Log) Blocked() bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.window.count() > 0 || len(l.waiters) > 0
}

// Waiting returns what may wait for a member to close a missing stamp: the
// events of all members from that stamp on. It returns sure instead if a caller
// waits for the member, if there are more than maxEvents, or if some were
// evicted, so that their keys are unknown.
func (l *Log) Waiting(member int, missing int64, maxEvents int) (sure bool, evs []*Event) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	evicted := l.window.evicted
	if len(l.waiters)+len(l.members[member].closing.waiters) > 0 || len(evicted) > 0 && evicted[len(evicted)-1].to >= missing {
		return true, nil
	}
	for _, m := range l.members {
		lo, _, _ := m.index.bounds(missing-1, m.Rev)
		for _, e := range m.tail.after(lo) {
			if e.stamp < missing {
				continue
			}
			if len(evs) == maxEvents {
				return true, nil
			}
			evs = append(evs, e.ev)
		}
	}
	return false, evs
}
