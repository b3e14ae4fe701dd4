package feed

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// A rebuilt clock may start below an earlier reading, for which a full member would wait.
func TestAReadingOfAnEarlierEpochIsOutOfReach(t *testing.T) {
	f := &Feed{cfg: newFeedHarness(t).cfg}
	epoch := f.cfg.Clock.Epoch()
	require.True(t, f.outOfReach(t.Context(), epoch-1, 100))
	require.False(t, f.outOfReach(t.Context(), epoch, 100))
}
