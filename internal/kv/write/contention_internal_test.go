package write

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// The backoff grows with each conflict, up to a bound. It does not apply after
// a quick commit, or where there was no conflict.
func TestContentionBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &contentionBackoff{slots: map[int]int{}}
		longest := func(slots ...int) (limit time.Duration) {
			for range 1000 {
				began := time.Now()
				require.NoError(t, r.wait(t.Context(), slots))
				limit = max(limit, time.Since(began))
			}
			return limit
		}
		for range 100 {
			r.recordCommit(nil, time.Millisecond)
		}
		require.Zero(t, longest(1, 2))
		r.recordConflict([]int{1}, time.Millisecond)
		require.InDelta(t, time.Millisecond, longest(1, 2), float64(100*time.Microsecond))
		require.Zero(t, longest(2))
		require.Zero(t, longest())
		for range 10 {
			r.recordConflict([]int{1, 2}, time.Millisecond)
		}
		require.InDelta(t, maxBackoffFactor*time.Millisecond, longest(2), float64(2*time.Millisecond))
		for range 100 {
			r.recordConflict([]int{1}, time.Hour)
		}
		require.InDelta(t, maxBackoff, longest(1), float64(maxBackoff/10))
		ctx, leave := context.WithCancel(t.Context())
		leave()
		require.ErrorIs(t, r.wait(ctx, []int{1}), context.Canceled)
		for range 5 {
			r.recordCommit([]int{1, 2}, time.Hour)
		}
		require.Zero(t, longest(1, 2))
		require.Empty(t, r.slots)
	})
}
