package chart_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/chart"
)

func TestSave(t *testing.T) {
	tier.Set(t, tier.CI)
	for _, log := range []bool{false, true} {
		c := chart.Chart{Title: "Puts", X: "writers", Y: "per second", LogY: log, Lines: []chart.Line{
			{"plain etcd", []chart.Point{{1, 1700}, {16, 8000}, {128, 16000}}}, {"meta cluster", []chart.Point{{1, 1200}, {16, 7000}, {256, 30000}}},
		}}
		file := filepath.Join(t.TempDir(), "puts.svg")
		require.NoError(t, chart.Save(file, &c))
		svg, err := os.ReadFile(file)
		require.NoError(t, err)
		for _, text := range []string{"<svg", "Puts", "writers", "per second", "plain etcd", "meta cluster", ">256<"} {
			require.Contains(t, string(svg), text)
		}
	}
}

func TestLinesNeverShareAColour(t *testing.T) {
	tier.Set(t, tier.CI)
	var c chart.Chart
	for i := range 7 {
		c.Add(fmt.Sprint("line ", i), 1, 1)
	}
	require.ErrorContains(t, chart.Save(filepath.Join(t.TempDir(), "lines.svg"), &c), "7 lines would share 6 colours")
}
