package lifetime

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestACrewReusesGoroutinesAndKeepsNoTaskWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var started, living, running atomic.Int64
		ctx, cancel := context.WithCancel(t.Context())
		c := NewCrew(ctx, func(fn func()) bool {
			started.Add(1)
			living.Add(1)
			go func() {
				defer living.Add(-1)
				fn()
			}()
			return true
		})
		const tasks = maxIdle + 10
		for round := range 2 {
			over := make(chan struct{})
			for range tasks {
				require.True(t, c.Go(func() { running.Add(1); <-over }))
			}
			synctest.Wait()
			require.EqualValues(t, tasks, running.Swap(0))
			require.EqualValues(t, tasks+10*round, started.Load())
			close(over)
			synctest.Wait()
			require.EqualValues(t, maxIdle, living.Load())
		}
		cancel()
		synctest.Wait()
		require.Zero(t, living.Load())
		require.False(t, c.Go(t.Fail))
	})
}

func TestACrewEndsWithItsLife(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(t.Context())
		c := l.Crew()
		require.True(t, c.Go(func() {}))
		synctest.Wait()
		l.End(nil)
		require.False(t, c.Go(t.Fail), "though a goroutine may still wait for work")
		l.Wait()
	})
}
