package wire

import (
	"context"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// These are the retry policies for requests that are safe to repeat. They retry until the
// context ends. Add WithAttemptTimeout where a hung server would otherwise block a single
// attempt for all that time. If that timeout would be shorter than CommitTimeout, use a
// RetryTimeout instead.
var (
	// WhileTransient waits out an outage, an overload or a leader election.
	WhileTransient = syncutil.RetryPolicy{Retryable: IsTransient}
	// UnlessRefused is like WhileTransient, but does not retry a *RefusedError, which means that
	// the cluster's address leads to a server that must not be used.
	UnlessRefused = syncutil.RetryPolicy{Retryable: func(err error) bool { return IsTransient(err) && !IsRefused(err) }}
)

// electionRetryPolicy returns a policy, for use by one read only, that retries for long enough to
// outlast a leader election. It gives up once NoLeaderAfter has passed since the first failure, so
// that the user learns of a lost quorum.
func electionRetryPolicy() syncutil.RetryPolicy {
	firstFailure := sync.OnceValue(time.Now)
	return syncutil.RetryPolicy{Retryable: func(err error) bool {
		return IsTransient(err) && time.Since(firstFailure()) < NoLeaderAfter
	}}
}

// RetryTransient is syncutil.Retry with the policy WhileTransient.
func RetryTransient[T any](ctx context.Context, attempt func(context.Context) (T, error)) (T, error) {
	return syncutil.Retry(ctx, WhileTransient, attempt)
}
