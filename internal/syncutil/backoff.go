// Package backoff spaces attempts that fail in a row.
package syncutil

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"
)

const (
	shortest = 5 * time.Millisecond
	longest  = 320 * time.Millisecond
)

// Backoff counts failures. Waits double from 5 to 320 milliseconds and are jittered by half. The zero value is ready;
// it is not for concurrent use.
type Backoff struct {
	failures int
	maxDelay time.Duration // replaces longest if it is not zero
}

// Reset forgets the failures.
func (b *Backoff) Reset() { b.failures = 0 }

// Wait notes a failure and waits. It returns false when ctx ended first.
func (b *Backoff) Wait(ctx context.Context) bool {
	d := min(cmp.Or(b.maxDelay, longest), shortest<<min(b.failures, 10))
	b.failures++
	return Pause(ctx, d/2+rand.N(d/2)) == nil
}
