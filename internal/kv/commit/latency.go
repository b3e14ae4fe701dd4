package commit

import (
	"slices"
	"time"
)

const (
	// A member is much slower than another if each of its last requests has taken
	// slowFactor times as long as any of the other's, and at least minSlow.
	slowFactor = 4
	minSlow    = 10 * time.Millisecond
	// slowFor is for how many such requests, and maxSlowFor for how long at most, that
	// stays true without a further one.
	slowFor    = 64
	maxSlowFor = 5 * time.Second
)

// latencies has the durations of a queue's last successful requests.
type latencies struct {
	last [3]time.Duration
	at   time.Time // of the newest
}

func (q *writeQueue) noteLatency(took time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	l := &q.policy.latencies
	copy(l.last[1:], l.last[:])
	l.last[0] = took
	l.at = time.Now()
}

func (q *writeQueue) latencies() latencies {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.policy.latencies
}

// MuchSlower reports whether one member has lately committed much more slowly than
// another. It returns false if either has not been measured lately.
func (p *Pipeline) MuchSlower(member, than int) bool {
	slow, quick := p.queues[member].latencies(), p.queues[than].latencies()
	atLeast := slices.Min(slow.last[:])
	measured := max(time.Since(slow.at), time.Since(quick.at)) < min(slowFor*atLeast, maxSlowFor)
	return measured && atLeast >= max(slowFactor*slices.Max(quick.last[:]), minSlow)
}
