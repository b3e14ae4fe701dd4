package clock

import "time"

// patience says when a process acquires the clock.
type patience struct {
	// minCooldown is how long a process must be the only one to take stamps
	// before it acquires the clock. The wait doubles, up to maxCooldown, after
	// each short hold.
	minCooldown, maxCooldown time.Duration
	// minStreak is how many allocations or reads it must have made in that
	// time. A process that rarely uses the clock gains nothing by holding it.
	minStreak int
}

var acquireAfter = patience{minCooldown: 250 * time.Millisecond, maxCooldown: time.Minute, minStreak: 16}

// AcquireEagerly makes all clocks of the program acquire at every opportunity,
// so that short tests and tests with several writers also run under holds. Call
// it before any clock is opened.
func AcquireEagerly() {
	acquireAfter = patience{minCooldown: time.Microsecond, maxCooldown: time.Microsecond, minStreak: 2}
}
