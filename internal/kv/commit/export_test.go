package commit

// Queued is how many operations of a member wait for a stamp.
func (p *Pipeline) Queued(member int) int {
	q := p.queues[member]
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.pending)
}

// Stalled reports whether a member has left a flight without an answer for so long that its lane takes no stamps.
func (p *Pipeline) Stalled(member int) bool { return p.queues[member].overdue() }

// Trust makes a process rely on being alone after so many landings, and look again after so many flights.
func (p *Pipeline) Trust(after, rest int) {
	for _, q := range p.queues {
		q.mu.Lock()
		q.singleWriter = newSingleWriterState(after, rest)
		q.mu.Unlock()
	}
}
