//go:build !metaetcd_eager

package clock

import "time"

const (
	// minCooldown is how long a process must be the only one to take stamps
	// before it acquires the clock. The wait doubles, up to maxCooldown, after
	// each short hold.
	minCooldown = 250 * time.Millisecond
	maxCooldown = time.Minute
	// minStreak is how many allocations or reads it must have made in that
	// time. A process that rarely uses the clock gains nothing by holding it.
	minStreak = 16
)
