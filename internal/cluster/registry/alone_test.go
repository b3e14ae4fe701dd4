package registry

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoordinator(t)
		alone := func(r *Registration) bool {
			synctest.Wait()
			alone, err := r.Alone(t.Context(), c.Client(nil))
			require.NoError(t, err)
			return alone
		}
		first, _ := c.register(1)
		require.True(t, alone(first))
		require.False(t, alone(New(nil, Space{})), "the only record is that of another process")

		second, stop := c.register(1)
		require.False(t, alone(first))
		require.False(t, alone(second))
		stop()
		require.True(t, alone(first))

		c.expire(first)
		require.False(t, alone(first))
		time.Sleep(2 * renewInterval)
		require.Len(t, c.list(), 1)
		require.False(t, alone(first), "the coordinator may have lost the records of others too")
		time.Sleep(TTL)
		require.True(t, alone(first))
	})
}
