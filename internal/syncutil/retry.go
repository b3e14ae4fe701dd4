package syncutil

import (
	"context"
	"fmt"
	"time"
)

// RetryPolicy says which failures Retry repeats. Each package declares its
// policies as named variables next to the function that classifies its errors.
type RetryPolicy struct {
	// Retryable reports whether an attempt that failed with err is repeated.
	Retryable func(err error) bool
	// AttemptTimeout limits each attempt. Zero means no limit.
	AttemptTimeout time.Duration
	// MaxDelay limits the delay between attempts. Zero means Backoff's limit.
	MaxDelay time.Duration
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

func attemptWithin[T any](ctx context.Context, timeout time.Duration, attempt func(context.Context) (T, error)) (T, error) {
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	return attempt(ctx)
}
