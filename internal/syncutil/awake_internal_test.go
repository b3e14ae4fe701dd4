package syncutil

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAwakeTimerSkipsTheTimeOfAStall(t *testing.T) {
	for stall, want := range map[time.Duration]time.Duration{
		50 * time.Millisecond: time.Second, // on time
		90 * time.Millisecond: time.Second, // late by less than a step
		time.Minute:           time.Minute + 950*time.Millisecond,
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			fired := make(chan time.Duration)
			timer := AfterAwake(time.Second, func() { fired <- time.Since(began) })
			time.Sleep(300 * time.Millisecond)
			synctest.Wait()
			timer.timer.Reset(stall) // The next step ends when the process runs again.
			require.Equal(t, want, <-fired)
			require.False(t, timer.Stop())
		})
	}
}

func TestStoppedAwakeTimerDoesNotFire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		timer := AfterAwake(time.Second, func() { t.Error("it has fired") })
		time.Sleep(950 * time.Millisecond)
		require.True(t, timer.Stop())
		time.Sleep(time.Minute)
	})
}
