package syncutil

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// RetryPolicy says which failures Retry repeats. The policies for
// requests to an etcd are in package wire. A caller declares its own only if it
// retries for a reason of its own.
type RetryPolicy struct {
	// Retryable reports whether an attempt that failed with err is repeated.
	Retryable func(err error) bool
	// AttemptTimeout limits each attempt. Zero means no limit.
	AttemptTimeout time.Duration
	// MaxDelay limits the delay between attempts. Zero means Backoff's limit.
	MaxDelay time.Duration
}

// WithAttemptTimeout returns p with a limit on each attempt.
func (p RetryPolicy) WithAttemptTimeout(timeout time.Duration) RetryPolicy {
	p.AttemptTimeout = timeout
	return p
}

// Retry calls attempt, with backoff, until it succeeds or fails with an error
// that the policy does not retry, and returns that result unchanged. It makes
// at least one attempt. If ctx ends first, the error wraps both ctx.Err() and
// the last failure that the end of ctx did not cause.
func Retry[T any](ctx context.Context, p RetryPolicy, attempt func(context.Context) (T, error)) (T, error) {
	var last error
	for delay := (Backoff{maxDelay: p.MaxDelay}); ; {
		v, err := attemptWithin(ctx, p.AttemptTimeout, attempt)
		if err == nil || !p.Retryable(err) {
			return v, err
		}
		last = LastError(ctx, last, err)
		if !delay.Wait(ctx) {
			return v, fmt.Errorf("%w (last error: %w)", ctx.Err(), last)
		}
	}
}

// Do is Retry for an attempt that has no result.
func (p RetryPolicy) Do(ctx context.Context, attempt func(context.Context) error) error {
	_, err := Retry(ctx, p, func(ctx context.Context) (struct{}, error) { return struct{}{}, attempt(ctx) })
	return err
}

func attemptWithin[T any](
	ctx context.Context, timeout time.Duration, attempt func(context.Context) (T, error),
) (T, error) {
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	return attempt(ctx)
}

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

// LastError chooses the error to report for a series of attempts under ctx. err
// is the latest failure, and last is the previous result of LastError. It
// returns err unless the end of ctx caused it, because such an error says
// nothing about the server.
func LastError(ctx context.Context, last, err error) error {
	if last == nil || ctx.Err() == nil || !isContextError(err) {
		return err
	}
	return last
}

func isContextError(err error) bool {
	switch status.Code(err) {
	case codes.Canceled, codes.DeadlineExceeded:
		return true
	}
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}
