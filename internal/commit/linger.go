package commit

import (
	"time"

	"github.com/metaetcd/metaetcd/internal/lifetime"
)

// A request costs its member and the process as much as some twenty operations in it. So behind a flight that was shared, one that would be small
// lingers, if more is likely to come: no longer than the last one took. PostgreSQL's commit_delay is the model.

// lingerMost bounds that, however slow the member is.
const lingerMost = 2 * time.Millisecond

// linger is what a lane has learned from its last flights. It is guarded by the lane's lock.
type linger struct {
	until time.Time
	usual float64     // operations of a flight, smoothed
	timer *time.Timer // wakes the lane
}

// landed takes in a flight that has just landed.
func (g *linger) landed(f *flight) {
	g.usual += (float64(len(f.ops)) - g.usual) / 8
	if g.until = time.Now(); len(f.ops) > 1 {
		g.until = g.until.Add(min(g.until.Sub(f.departed), lingerMost))
	}
}

// lingersLocked reports whether there is time left to linger, and nothing has to leave at once. Then the lane is woken when that time is over.
func (l *lane) lingersLocked() bool {
	left := time.Until(l.linger.until)
	if left <= 0 || len(l.stamped)+len(l.surrendered) > 0 {
		return false
	}
	l.linger.timer.Reset(left)
	return true
}

// expectsLocked reports whether the queue is shorter than flights usually are while others are in the air, whose callers may come here next.
func (l *lane) expectsLocked() bool {
	short := len(l.queue) < min(int(l.linger.usual), l.maxOps()) && !l.queue[0].exclusive()
	l.short.Store(short) // before it looks at the others, so that grounded does not miss it
	return short && l.p.flying.Load() > 0
}

// grounded counts a flight that has landed. Behind the last one, no lane expects anybody.
func (p *Pipeline) grounded() {
	if p.flying.Add(-1) > 0 {
		return
	}
	for _, l := range p.lanes {
		if l.short.Swap(false) {
			lifetime.Wake(l.wakeStamp)
		}
	}
}
