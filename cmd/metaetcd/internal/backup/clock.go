package backup

import (
	"sync"
	"time"
)

const (
	// minStep is the least difference from the monotonic clock that counts as a
	// step of the wall clock.
	minStep = 10 * time.Millisecond
	// settleTime is how long a step must last before a run believes it.
	settleTime = time.Minute
)

// clock gives a run the times that it stores. It is safe for concurrent use.
//
// If a write's stored time is too early, a restore could include the write although
// it came after the chosen time. A time that is too late only leaves a gap. So the
// clock follows the wall clock forward at once, and back to where it was. It goes
// further back only after settleTime.
type clock struct {
	wall func() time.Time

	mu        sync.Mutex
	trusted   time.Time // what the wall clock said at trustedAt
	trustedAt time.Time // monotonic
	steppedAt time.Time // monotonic; zero while the wall clock agrees with trusted
}

func newClock(wall func() time.Time) *clock {
	return &clock{wall: wall, trusted: wall().Round(0), trustedAt: time.Now()}
}

// now returns the time in the precision of the format. It rounds up, so nothing
// seems to have been known earlier than it was.
func (c *clock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	wall, monotonic := c.wall().Round(0), time.Now()
	expected := c.trusted.Add(monotonic.Sub(c.trustedAt))
	switch {
	case wall.Sub(expected).Abs() < minStep:
		c.steppedAt = time.Time{}
	case c.steppedAt.IsZero():
		c.steppedAt = monotonic
	case monotonic.Sub(c.steppedAt) >= settleTime:
		c.trusted, c.trustedAt, c.steppedAt, expected = wall, monotonic, time.Time{}, wall
	}
	return later(wall, expected).Add(time.Millisecond - 1).Truncate(time.Millisecond).UTC()
}

// monotonic converts a stored time into a time for measuring ages. It returns the
// zero time for a stored time in the future, whose age is unknown.
func (c *clock) monotonic(stored time.Time) time.Time {
	age := c.now().Sub(stored)
	if age < 0 {
		return time.Time{}
	}
	return time.Now().Add(-age)
}
