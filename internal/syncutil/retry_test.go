package syncutil_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

var (
	errTransient = errors.New("transient")
	errPermanent = errors.New("permanent")
)

func retryable(err error) bool { return !errors.Is(err, errPermanent) }

func TestRetryReturnsTheFirstResultThatIsNotRetryable(t *testing.T) {
	for _, want := range []error{nil, errPermanent} {
		synctest.Test(t, func(t *testing.T) {
			attempts := 0
			got, err := syncutil.Retry(t.Context(), syncutil.RetryPolicy{Retryable: retryable}, func(context.Context) (int, error) {
				if attempts++; attempts < 3 {
					return 0, errTransient
				}
				return attempts, want
			})
			require.Equal(t, want, err)
			require.Equal(t, 3, got)
		})
	}
}

func TestRetryReportsTheLastRealFailureWhenTheContextEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		attempts := 0
		err := syncutil.RetryPolicy{Retryable: retryable}.Do(ctx, func(ctx context.Context) error {
			if attempts++; attempts == 1 {
				return errTransient
			}
			<-ctx.Done()
			return ctx.Err()
		})
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorIs(t, err, errTransient)
	})
}

func TestRetryLimitsAttemptsAndDelays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const want = 20
		p := syncutil.RetryPolicy{Retryable: retryable, AttemptTimeout: time.Second, MaxDelay: 10 * time.Millisecond}
		attempts, start := 0, time.Now()
		require.NoError(t, p.Do(t.Context(), func(ctx context.Context) error {
			if attempts++; attempts > want {
				return nil
			}
			<-ctx.Done()
			return ctx.Err()
		}))
		require.Greater(t, time.Since(start), want*p.AttemptTimeout)
		require.LessOrEqual(t, time.Since(start), want*(p.AttemptTimeout+p.MaxDelay))
	})
}
