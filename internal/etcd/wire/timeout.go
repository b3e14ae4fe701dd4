package wire

import (
	"context"
	"errors"
	"sync/atomic"
	"time"
)

// CommitTimeout is how long an etcd with default settings waits for a write to commit,
// or for a linearizable read.
const CommitTimeout = 7 * time.Second

// RetryTimeout limits the attempts of one operation. It is short at first, because a
// server may hang. Once an attempt has timed out, the later ones get CommitTimeout, or
// none would ever succeed on a slow disk. It is safe for concurrent use.
type RetryTimeout struct {
	First   time.Duration
	expired atomic.Bool
}

// Next returns the limit of the next attempt.
func (t *RetryTimeout) Next() time.Duration {
	if t.expired.Load() {
		return max(t.First, CommitTimeout)
	}
	return t.First
}

// Limit returns the context of an attempt. The caller must cancel it when the attempt ends.
func (t *RetryTimeout) Limit(ctx context.Context) (context.Context, context.CancelFunc) {
	return t.Observe(context.WithTimeout(ctx, t.Next()))
}

// Observe is Limit for a context that the caller has limited to Next.
func (t *RetryTimeout) Observe(ctx context.Context, cancel context.CancelFunc) (context.Context, context.CancelFunc) {
	return ctx, func() {
		if errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
			t.expired.Store(true)
		}
		cancel()
	}
}
