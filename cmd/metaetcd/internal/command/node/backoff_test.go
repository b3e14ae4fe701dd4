package node

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

func TestFailedActionBacksOffAndIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMetrics()
		failing := func() (sum float64) {
			families, err := m.registry.Gather()
			require.NoError(t, err)
			for _, f := range families {
				for _, series := range f.Metric {
					if f.GetName() == "metaetcd_node_action_failing" {
						sum += series.GetGauge().GetValue()
					}
				}
			}
			return sum
		}
		b, cause := m.newActionBackoff("ash"), errors.New("no space left on device")
		attemptsIn := func(d time.Duration) (n int) {
			for range d / time.Minute {
				require.Equal(t, cause, b.try(rules.Defragment, upkeepPaces[rules.Defragment], func() error {
					n++
					return cause
				}))
				time.Sleep(time.Minute)
			}
			return n
		}
		require.Equal(t, 6, attemptsIn(30*time.Minute))
		attemptsIn(12 * time.Hour)
		require.Equal(t, 3, attemptsIn(3*time.Hour))
		require.EqualValues(t, 1, failing())

		require.NoError(t, b.try(rules.Disarm, upkeepPaces[rules.Disarm], func() error { return nil }), "another action does not wait")
		require.Zero(t, failing())
	})
}
