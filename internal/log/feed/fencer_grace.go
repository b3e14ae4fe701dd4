package feed

import (
	"sync/atomic"
	"time"
)

const (
	// MinGrace is the grace period in quiet times. Most commits take less.
	MinGrace = 20 * time.Millisecond
	// maxGrace limits the grace period.
	maxGrace = 2 * time.Second
	// quietPeriod is how long the grace period must have been ample before it
	// is halved.
	quietPeriod = time.Second
)

// grace is how long a stamp may be missing before it is fenced off. It doubles
// when a write used most of it or was rejected by a fence, and halves after
// each quiet period. Only current may be called outside the fencer's goroutine.
type grace struct {
	published atomic.Int64

	doubledAt  time.Time
	quietSince time.Time
	rejected   uint64 // stamps that fences had rejected at the last call of adapt
}

func (g *grace) current() time.Duration { return time.Duration(g.published.Load()) }

func (g *grace) set(d time.Duration) { g.published.Store(int64(min(max(d, MinGrace), maxGrace))) }

// double doubles the grace period because of a write that was pending from
// since until now. Writes that were pending together count once.
func (g *grace) double(since, now time.Time) {
	if !since.Before(g.doubledAt) {
		g.set(2 * g.current())
		g.doubledAt = now
	}
	g.quietSince = now
}

// committed records the commit of a stamp that was missing since the given
// time.
func (g *grace) committed(since, now time.Time) {
	switch took := now.Sub(since); {
	case took > g.current()*2/3:
		g.double(since, now)
	case took > g.current()/3: // Half the grace period would not be ample.
		g.quietSince = now
	}
}

// adapt takes the number of stamps that the fences of all processes have
// rejected so far.
func (g *grace) adapt(now time.Time, rejected uint64) {
	if rejected != g.rejected {
		g.rejected = rejected
		g.double(now.Add(-g.current()), now)
	}
	for g.current() > MinGrace && now.Sub(g.quietSince) >= quietPeriod {
		g.set(g.current() / 2)
		g.quietSince = g.quietSince.Add(quietPeriod)
	}
}
