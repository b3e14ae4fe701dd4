package keyspace_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

func TestGainsHoldEveryKeyThatArrives(t *testing.T) {
	some := func(t *rapid.T, of ...string) []string {
		return rapid.SliceOfNDistinct(rapid.SampledFrom(of), 1, len(of), rapid.ID).Draw(t, "some")
	}
	rings := rapid.Custom(func(t *rapid.T) *keyspace.Ring {
		names := some(t, "a", "b", "c")
		policy := keyspace.Policy{Segments: rapid.IntRange(0, 1).Draw(t, "segments")}
		ring, err := keyspace.NewRing(names, rapid.IntRange(15, 16).Draw(t, "slots"), policy)
		require.NoError(t, err)
		var rules []keyspace.Rule
		for _, prefix := range some(t, "0/", "0/1/", "2/")[1:] {
			segments := rapid.SampledFrom([]int{0, 3}).Draw(t, "segments")
			rules = append(rules, keyspace.Rule{Prefix: prefix, Members: some(t, names...), Segments: segments})
		}
		ring, err = ring.WithRules(rules, 0)
		require.NoError(t, err)
		return ring
	})
	rapid.Check(t, func(t *rapid.T) {
		now, next := rings.Draw(t, "now"), rings.Draw(t, "next")
		for i := range 420 {
			key := fmt.Appendf(nil, "%d/%d/%d/x", i%3, i%4, i%5)[:1+i%7]
			if to := next.Names()[next.MemberOf(key)]; to != now.Names()[now.MemberOf(key)] {
				require.True(t, slices.ContainsFunc(now.Gains(next, to), keyspace.Range{Key: key}.Overlaps), "%q", key)
			}
		}
	})
}

func TestGainsLeaveOutWhatCannotArrive(t *testing.T) {
	two, err := keyspace.NewRing([]string{"a", "b"}, 16, keyspace.Policy{})
	require.NoError(t, err)
	three, err := keyspace.NewRing([]string{"a", "b", "c"}, 16, keyspace.Policy{})
	require.NoError(t, err)
	require.Empty(t, two.Gains(three, "a"))
	ruled, err := two.WithRules([]keyspace.Rule{{Prefix: "/events/", Members: []string{"a"}}}, 0)
	require.NoError(t, err)
	require.Empty(t, two.Gains(ruled, "b"))
	require.False(t, slices.ContainsFunc(two.Gains(ruled, "a"), keyspace.Prefix([]byte("/pods/")).Overlaps))
}
