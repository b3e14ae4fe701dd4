package commit

// Queued returns the number of operations for a member that wait for a stamp.
func (p *Pipeline) Queued(member int) int {
	q := p.queues[member]
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.pending)
}

// Stalled reports whether a batch is so overdue that the member's queue
// allocates no stamps.
func (p *Pipeline) Stalled(member int) bool { return p.queues[member].overdue() }

// SetSingleWriterLimits sets the number of commits after which a process acts
// as the single writer, and its cooldown in batches.
func (p *Pipeline) SetSingleWriterLimits(after, rest int) {
	for _, q := range p.queues {
		q.mu.Lock()
		q.singleWriter = newSingleWriterState(after, rest)
		q.mu.Unlock()
	}
}
