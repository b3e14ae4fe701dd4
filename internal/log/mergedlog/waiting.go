package mergedlog

// FencedUpTo returns the lowest fence of all members. Stamps up to it have
// committed or never will.
func (l *Log) FencedUpTo() int64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.minFence
}

// Waiting returns up to maxEvents of the events above W. callers reports
// whether a caller waits for a revision to close, or whether evicted events,
// whose keys are unknown, wait above W.
func (l *Log) Waiting(maxEvents int) (callers bool, evs []*Event) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	callers = len(l.waiters) > 0 || len(l.window.evicted) > 0
	for _, m := range l.members {
		callers = callers || len(m.closing.waiters) > 0
	}
	for _, p := range l.window.heap {
		for i := range p.evs {
			if len(evs) == maxEvents {
				return callers, evs
			}
			evs = append(evs, &p.evs[i])
		}
	}
	return callers, evs
}
