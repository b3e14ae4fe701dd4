//go:build metaetcd_eager

package clock

import "time"

// For `make held`: processes take the clock at every opportunity, so that short tests, and tests with several writers, run under holds too.
const (
	restFirst = time.Microsecond
	restMost  = restFirst
	addsFirst = 2
)
