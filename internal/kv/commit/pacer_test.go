package commit

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// Distance is no queueing, even if the coordinator used to be near.
func TestPacerWaitsForQueueingNotForDistance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p pacer
		waitAfter := func(n int, took time.Duration) time.Duration {
			for range n {
				p.allocated(took)
			}
			return time.Until(p.due)
		}
		require.Zero(t, waitAfter(10, time.Millisecond))
		require.InEpsilon(t, waveWaitFactor*time.Millisecond, waitAfter(100, 2*time.Millisecond), 0.01)
		require.Equal(t, maxWaveWait, waitAfter(100, 30*time.Millisecond))
		require.LessOrEqual(t, waitAfter(2*paceWindow, 30*time.Millisecond), time.Duration(0))
	})
}
