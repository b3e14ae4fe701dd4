package crosstxn_test

import (
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// A single writer has a stale state for a key that was put without a manifest
// entry. The canary counts this, and the write uses the actual state. The
// canary does not count writes by other processes.
func TestCanary(t *testing.T) {
	for name, tt := range map[string]struct {
		canary, byProcess bool
		found             float64
	}{
		"a put":                       {canary: true, found: 1},
		"a put after another process": {canary: true, byProcess: true},
		"a put without a canary":      {},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := fakemeta.New(t, 2)
				c.Canary = tt.canary
				w, other := fakemeta.World{Cluster: c, Engine: c.Open()}, c.Open()
				m, key := c.Members[1], c.Key(1, 0)
				for range 100 {
					putAll(t, w.Engine, "before", key)
				}
				synctest.Wait()
				m.ShowUntil(m.Revision()) // otherwise the stream would reveal the put
				if tt.byProcess {
					putAll(t, other, "other", key)
				} else {
					etcdfake.Seed(t, m, key, m.Get(key))
				}
				putAll(t, w.Engine, "after", key)
				synctest.Wait()
				require.Contains(t, string(m.Get(key)), "after")
				require.InDelta(t, tt.found, testutil.ToFloat64(w.Process.Metrics.Canary), 0)
			})
		})
	}
}
