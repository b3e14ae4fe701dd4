package topology_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
)

// A process that loses NeedsAuth checks no permissions.
func TestOpenKeepsNeedsAuthOfAnImport(t *testing.T) {
	for _, needsAuth := range []bool{false, true} {
		w := newEtcdSet("a", "b")
		f, err := w.beginImport(t.Context(), nil, "source")
		require.NoError(t, err)
		f.NeedsAuth = needsAuth
		require.NoError(t, f.Complete(t.Context(), 10))

		for _, spec := range []topology.Spec{{}, {Slots: 60}} {
			info, err := w.open(t.Context(), w.members(nil, "a", "b"), spec)
			require.NoError(t, err)
			require.Equal(t, needsAuth, info.Record.NeedsAuth)
		}
	}
}
