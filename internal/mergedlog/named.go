package mergedlog

// Named returns a member revision behind which Config.OnEvents was told of every change by its key, up to the revision rev at least: nothing there was
// written in a range, or under a name that is cut, or deleted without an event. False: the member's stream has not come as far as rev.
func (l *Log) Named(member int, rev int64) (behind int64, ok bool) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	m := l.members[member]
	return m.unnamed, m.Rev >= rev
}
