package tier

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWhatEachValueOfTheSwitchRuns(t *testing.T) {
	for _, row := range []struct {
		running         Tier
		ci, nodes, long bool
	}{
		{running: Quick},
		{running: CI, ci: true},
		{running: All, ci: true, nodes: true},
		{running: Nodes, ci: true, nodes: true, long: true},
		{running: Long, ci: true, long: true},
	} {
		t.Setenv(Switch, string(row.running))
		require.Equal(t, row.ci, CI.runsIn(running()), row.running)
		require.Equal(t, row.nodes, Nodes.runsIn(running()), row.running)
		require.Equal(t, row.long, Size(false, true), row.running)
	}
}

func TestAnUnknownValueOfTheSwitchIsAnError(t *testing.T) {
	t.Setenv(Switch, "node")
	require.Panics(t, func() { Set(t, Nodes) })
	require.Panics(t, func() { Size(1, 2) })
}
