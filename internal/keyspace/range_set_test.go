package keyspace_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// A set contains exactly the keys of its ranges.
func TestSets(t *testing.T) {
	var universe []string
	for _, a := range []string{"a", "b", "c", "d", "\xff"} {
		universe = append(universe, a, a+"\x00", a+"\x00\x00", a+"m", a+"\xff")
	}
	bound := rapid.SampledFrom(universe)
	ranges := rapid.Custom(func(t *rapid.T) keyspace.Range {
		key := []byte(bound.Draw(t, "key"))
		switch rapid.IntRange(0, 3).Draw(t, "form") {
		case 0:
			return keyspace.RangeOf(key, nil)
		case 1:
			return keyspace.From(key)
		}
		return keyspace.RangeOf(key, []byte(bound.Draw(t, "end")))
	})
	rapid.Check(t, func(t *rapid.T) {
		all := rapid.SliceOfN(ranges, 0, 6).Draw(t, "ranges")
		set, other := keyspace.SetOf(all...), ranges.Draw(t, "other")
		in := func(key string) bool {
			for _, r := range all {
				if r.Contains([]byte(key)) {
					return true
				}
			}
			return false
		}
		require.Equal(t, len(set.Ranges()) == 0, set.Empty())
		outside := keyspace.SetOf(set.Outside(other)...)
		overlaps := false
		for _, k := range universe {
			require.Equal(t, in(k), set.Contains([]byte(k)), "%q", k)
			both := in(k) && other.Contains([]byte(k))
			overlaps = overlaps || both
			require.Equal(t, other.Contains([]byte(k)) && !both, outside.Contains([]byte(k)), "%q outside", k)
		}
		if overlaps { // ranges can also overlap outside the universe
			require.True(t, set.Overlaps(other))
		}
		if !set.Overlaps(other) {
			require.False(t, overlaps)
			require.Equal(t, keyspace.SetOf(other), outside)
		}
		require.Equal(t, set, keyspace.SetOf(set.Ranges()...))
		limit := rapid.IntRange(1, 4).Draw(t, "limit")
		coarse := set.Coarsen(limit)
		require.Len(t, coarse.Ranges(), min(limit, len(set.Ranges())))
		for _, r := range all {
			require.Empty(t, coarse.Outside(r))
			require.Equal(t, len(keyspace.SetOf(other).Outside(r)) == 0, other.Includes(r), "%v", r)
		}
		for i, r := range set.Ranges() {
			require.False(t, r.Empty())
			for _, o := range set.Ranges()[:i] {
				require.False(t, r.Overlaps(o))
			}
		}
	})
}
