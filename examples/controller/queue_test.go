package main

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestQueueGivesAnItemToOneWorkerAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q, release := NewQueue(), make(chan struct{})
		var calls atomic.Int32
		for range 3 {
			background(t, func(ctx context.Context) {
				q.Work(ctx, func(string) error {
					calls.Add(1)
					<-release
					return nil
				})
			})
		}
		for range 5 {
			q.Add("web")
			synctest.Wait()
		}
		require.EqualValues(t, 1, calls.Load())
		close(release)
		synctest.Wait()
		require.EqualValues(t, 2, calls.Load(), "once more for all later changes")
	})
}

func TestQueueRetriesWithLongerPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q, began := NewQueue(), time.Now()
		var calls []time.Duration
		q.Add("web")
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		q.Work(ctx, func(string) error {
			calls = append(calls, time.Since(began))
			if len(calls) < 4 {
				return errors.New("not yet")
			}
			return nil
		})
		require.Equal(t, []time.Duration{0, retryDelay, 3 * retryDelay, 7 * retryDelay}, calls)
	})
}
