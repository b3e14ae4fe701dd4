package tier

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWhatEachValueOfTheSwitchRuns(t *testing.T) {
	for _, row := range []struct {
		running        Tier
		ci, root, long bool
	}{
		{running: Quick},
		{running: CI, ci: true},
		{running: All, ci: true, root: true},
		{running: Root, ci: true, root: true, long: true},
		{running: Long, ci: true, long: true},
	} {
		t.Setenv(Switch, string(row.running))
		require.Equal(t, row.ci, CI.runsIn(running()), row.running)
		require.Equal(t, row.root, Root.runsIn(running()), row.running)
		require.Equal(t, row.long, Size(false, true), row.running)
	}
}

func TestAnUnknownValueOfTheSwitchIsAnError(t *testing.T) {
	t.Setenv(Switch, "roots")
	require.Panics(t, func() { Set(t, Root) })
	require.Panics(t, func() { Size(1, 2) })
}
