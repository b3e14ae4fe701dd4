package syncutil

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"
)

const (
	minBackoff = 5 * time.Millisecond
	maxBackoff = 320 * time.Millisecond
)

// Backoff spaces out consecutive failed attempts. The delay doubles from 5 to
// 320 milliseconds, less a random jitter of up to half. The zero value is ready
// to use. It is not safe for concurrent use.
type Backoff struct {
	failures int
	maxDelay time.Duration // overrides maxBackoff if not zero
}

// Reset returns to the shortest delay.
func (b *Backoff) Reset() { b.failures = 0 }

// Wait records a failure and sleeps. It returns false if ctx ends first.
func (b *Backoff) Wait(ctx context.Context) bool {
	d := min(cmp.Or(b.maxDelay, maxBackoff), minBackoff<<min(b.failures, 10))
	b.failures++
	return Pause(ctx, d/2+rand.N(d/2)) == nil
}
