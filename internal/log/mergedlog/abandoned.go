package mergedlog

// MarkAbandoned closes stamps that their writers gave up, but that have no mark because all
// members were full. The caller guarantees that the stamps never commit, in any epoch.
func (l *Log) MarkAbandoned(stamps []int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, stamp := range stamps {
		if stamp > l.closed.Load() && l.window.seen.endOf(stamp) < stamp {
			l.window.push(stamp, nil)
		}
	}
	l.advanceLocked()
}

// RecordedIn returns the highest stamp or fence that is stored on the members whose streams are in
// the given epoch, or 0 if there are none. Every later epoch allocates only higher stamps.
func (l *Log) RecordedIn(epoch int64) (highest int64) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	for _, m := range l.members {
		if m.Epoch == epoch {
			highest = max(highest, m.Clock, m.Fence)
		}
	}
	return highest
}

// LowestFence returns the lowest fence that the members have recorded. Any process can
// close the stamps up to there without their marks.
func (l *Log) LowestFence() int64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	lowest := int64(forever)
	for _, m := range l.members {
		lowest = min(lowest, m.Fence)
	}
	return lowest
}
