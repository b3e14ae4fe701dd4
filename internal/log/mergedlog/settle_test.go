package mergedlog

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Settled stamps count as fenced, but the member's own fence stays what it is, and may
// later be raised to a lower revision.
func TestSettleTakesThePlaceOfAFence(t *testing.T) {
	l := New(Config{Members: 1})
	l.Open(0, MemberState{Rev: 1, Epoch: 1, Fence: 2, Clock: 4})
	require.ErrorIs(t, l.Begin(0, 5), ErrNotFenced)
	l.Settle(0, 5)
	require.NoError(t, l.Begin(0, 5))
	require.ErrorIs(t, l.Start(6), ErrNotFenced)
	require.NoError(t, l.Start(5))
	require.EqualValues(t, 5, l.Closed())
	require.EqualValues(t, 2, l.Position(0).Fence)
}

// Watchers of all members wait for W, which may start where each member has begun.
func TestStartMovesTheLog(t *testing.T) {
	l := New(Config{Members: 1})
	l.Open(0, MemberState{Rev: 1, Epoch: 1, Fence: 5})
	require.NoError(t, l.Begin(0, 5))
	moved := l.Moved()
	require.NoError(t, l.Start(5))
	select {
	case <-moved:
	default:
		t.Fatal("Moved has not fired")
	}
}
