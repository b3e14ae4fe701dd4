//go:build !metaetcd_eager

package clock

import "time"

const (
	// restFirst is how long nobody else may have taken stamps before a process takes the clock. It doubles, up to restMost, each time the
	// clock is asked back soon.
	restFirst = 250 * time.Millisecond
	restMost  = time.Minute
	// addsFirst is how many adds, or readings, it must have made meanwhile: who asks for the clock now and then has nothing to win.
	addsFirst = 16
)
