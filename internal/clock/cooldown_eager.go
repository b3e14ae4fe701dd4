//go:build metaetcd_eager

package clock

import "time"

// With these values (`make held`), processes acquire the clock at every
// opportunity, so that short tests and tests with several writers also run
// under holds.
const (
	minCooldown = time.Microsecond
	maxCooldown = minCooldown
	minStreak   = 2
)
