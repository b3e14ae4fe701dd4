package syncutil_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// skipped counts the operations that skip the optimization.
func skipped(c *syncutil.Cooldown) (n int) {
	for c.Skip() {
		n++
	}
	return n
}

func TestCooldownDoublesOnFailureAndShrinksOnSuccess(t *testing.T) {
	c := syncutil.NewCooldown(2, 5)
	require.False(t, c.Active())
	for _, want := range []int{2, 4, 5, 5} {
		c.Fail()
		require.True(t, c.Active())
		require.Equal(t, want, skipped(c))
		require.False(t, c.Active())
	}
	c.Succeed()
	c.Fail()
	require.Equal(t, 4, skipped(c))
	for range 10 {
		c.Succeed()
	}
	c.Fail()
	require.Equal(t, 2, skipped(c))
}

func TestSuspendNeitherShortensNorLengthensCooldowns(t *testing.T) {
	c := syncutil.NewCooldown(2, 16)
	c.Suspend()
	require.Equal(t, 2, skipped(c))
	c.Fail()
	require.Equal(t, 2, skipped(c))
	c.Fail()
	c.Suspend()
	require.Equal(t, 4, skipped(c))
}
