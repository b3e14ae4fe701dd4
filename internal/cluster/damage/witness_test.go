package damage

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

func TestMalformedWitnessesSayNothing(t *testing.T) {
	const cluster = 7
	coordinator := etcdfake.New(100)
	for name, value := range map[string]string{
		"1":                    `{"revision":40}`,
		"2":                    `{"revision":50,"epoch":"garbled"}`,
		"ash":                  `{"revision":60}`,
		"99999999999999999999": `{"revision":70}`,
	} {
		etcdfake.Seed(t, coordinator, prefixOf(cluster)+name, []byte(value))
	}
	all, err := ReadWitnesses(t.Context(), coordinator.Client(nil), cluster)
	require.NoError(t, err)
	revisions := map[int]int64{}
	for number, w := range all {
		revisions[number] = w.Revision
	}
	require.Equal(t, map[int]int64{1: 40, 2: 0}, revisions)
}
