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

// RetryTimeout chooses the timeout for each attempt of one operation. The timeout is First, which
// is short because a server may hang, until an attempt times out. Later attempts get at least
// CommitTimeout, because otherwise none would ever succeed on a slow disk. It is safe for
// concurrent use.
type RetryTimeout struct {
	First   time.Duration
	expired atomic.Bool
}

// Next returns the timeout for the next attempt.
func (t *RetryTimeout) Next() time.Duration {
	if t.expired.Load() {
		return max(t.First, CommitTimeout)
	}
	return t.First
}

// Limit returns a context for one attempt, with the timeout from Next. The caller must cancel it
// when the attempt ends, which also records whether the attempt has timed out.
func (t *RetryTimeout) Limit(ctx context.Context) (context.Context, context.CancelFunc) {
	return t.Observe(context.WithTimeout(ctx, t.Next()))
}

// Observe is like Limit, for a caller that has created the attempt's context itself with the
// timeout from Next. It returns ctx, and a cancel function that also records whether ctx has timed
// out.
func (t *RetryTimeout) Observe(ctx context.Context, cancel context.CancelFunc) (context.Context, context.CancelFunc) {
	return ctx, func() {
		if errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
			t.expired.Store(true)
		}
		cancel()
	}
}
