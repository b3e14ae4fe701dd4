package observe_test

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/observe"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A stopped client reports only metaetcd_up. Stale values would look current,
// and hide an unavailable member from alerts.
func TestStoppedClientReportsOnlyUp(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		state, reg := observe.NewGauges(func() *observe.Subject { return w.Observed }), prometheus.NewRegistry()
		require.NoError(t, reg.Register(state))
		shown := func() map[string]float64 {
			all, err := reg.Gather()
			require.NoError(t, err)
			values := map[string]float64{}
			for _, f := range all {
				values[f.GetName()] = f.GetMetric()[0].GetGauge().GetValue()
			}
			return values
		}
		require.Subset(t, shown(), map[string]float64{"metaetcd_up": 1, "metaetcd_member_up": 1})
		_, err := w.Cluster.Members[0].Client(nil).Txn(t.Context(), kvtest.LateCommit())
		require.NoError(t, err)
		<-w.Stopper.Context().Done()
		require.Equal(t, map[string]float64{"metaetcd_up": 0}, shown())
	})
}
