package mergedlog

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Epoch 2 may have allocated stamp 8 again, so its records say nothing about stamp 8 of
// epoch 1.
func TestRecordsOfALaterEpochCoverNoAbandonedStamp(t *testing.T) {
	l := New(Config{Members: 3, Numbers: []int{1, 2, 3}, InDoubt: NewInDoubtWrites(3, nil)})
	l.Open(0, MemberState{Rev: 1, Epoch: 1, Fence: 3, Clock: 5})
	require.EqualValues(t, 5, l.RecordedIn(1))
	l.Open(1, MemberState{Rev: 1, Epoch: 1, Fence: 7, Clock: 4})
	require.Zero(t, l.LowestFence(), "one member's fence is unknown")
	l.Open(2, MemberState{Rev: 1, Epoch: 2, Fence: 7, Clock: 9})
	require.EqualValues(t, 7, l.RecordedIn(1))
	require.EqualValues(t, 3, l.LowestFence())
}
