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

func TestFanOutCancelsTheOtherCallsAndWaitsForThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failure, returned := errors.New("failure"), make([]bool, 3)
		err := syncutil.FanOut(t.Context(), len(returned), func(ctx context.Context, i int) error {
			defer func() { returned[i] = true }()
			if i == 1 {
				return failure
			}
			<-ctx.Done()
			return ctx.Err()
		})
		require.Equal(t, failure, err)
		require.Equal(t, []bool{true, true, true}, returned)
	})
}

func TestFanOutAllRunsEveryCallConcurrentlyDespiteAnError(t *testing.T) {
	for _, n := range []int{1, 3} {
		synctest.Test(t, func(t *testing.T) {
			failure, returned, start := errors.New("failure"), make([]bool, n), time.Now()
			err := syncutil.FanOutAll(n, func(i int) error {
				defer func() { returned[i] = true }()
				if i == 0 {
					return failure
				}
				return syncutil.Pause(t.Context(), time.Second)
			})
			require.Equal(t, failure, err)
			require.NotContains(t, returned, false)
			require.LessOrEqual(t, time.Since(start), time.Second)
		})
	}
}
