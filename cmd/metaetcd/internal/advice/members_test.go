package advice

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// adviseOn returns the advice for members with the given quota, on which a ring has
// placed some keys.
func adviseOn(ring *keyspace.Ring, pairs []pair, quota int64) *Advice {
	var members []Etcd
	for i, name := range ring.Names() {
		own := slices.DeleteFunc(slices.Clone(pairs), func(p pair) bool { return ring.MemberOf([]byte(p.key)) != i })
		members = append(members, measured(Etcd{Name: name, Quota: quota}, own))
	}
	return ForMembers(members, Cluster{Ring: ring, Slots: topology.DefaultSlots, Separator: '/', Removed: []string{"member-1"}}, MaxQuota)
}

func TestVerdictsOnMembers(t *testing.T) {
	rule := func(prefix string, members ...string) keyspace.Rule {
		return keyspace.Rule{Prefix: prefix, Members: members}
	}
	three := []string{"ash", "birch", "cedar"}
	usual := []keyspace.Rule{rule("", "ash"), rule("/registry/events/", "birch"), rule(widgets, "cedar")}
	apart := []keyspace.Rule{rule("/a/", "ash"), rule("/b/", "birch"), {Start: "x\xff", End: "y", Members: []string{"ash"}}}
	for name, c := range map[string]struct {
		names []string
		rules []keyspace.Rule
		quota int64
		pairs []pair

		kind    Kind
		verdict string  // a regular expression
		moves   float64 // at most, as a part of all bytes
	}{
		"empty":            {three, nil, MaxQuota, nil, Keep, "no move is worth", 0},
		"even":             {three, nil, MaxQuota, keys("/app/%d", 3000, 6*gb, mb), Keep, "no move is worth", 0},
		"uneven, but tiny": {three, usual, MaxQuota, plane(uneven(widgets, 300*mb, 0)), Keep, "no move is worth", 0},
		"a tenth to gain": {
			three[:2], apart, MaxQuota, slices.Concat(keys("/a/%d", 500, 2.2*gb, 0), keys("/b/%d", 500, 1.8*gb, 0)), Keep, "no move is worth", 0,
		},
		"a tenth to gain, and no room": {
			three[:2], apart, MaxQuota, slices.Concat(keys("/a/%d/", 50, 3.1*gb, 0), keys("/b/%d/", 50, 2.5*gb, 0)), Move, "instead of 6.2 GB", 0.7,
		},
		"uneven":           {three, usual, MaxQuota, plane(uneven(widgets, 2*gb, 0)), Move, `^Move 1.\d GB: .* instead of 4.0 GB\.$`, 0.7},
		"uneven in writes": {three, usual, MaxQuota, plane(uneven(widgets, mb, 3*mb)), Move, "^Move", 0.7},
		"spread leases":    {three, nil, MaxQuota, plane(), Move, "leases are spread", 1},
		"a small quota":    {three, nil, 0, keys("/app/%d", 3000, 3*gb, 0), Keep, "enough if you raise the quota", 0},
		"full and even":    {three, nil, MaxQuota, keys("/app/%d", 3000, 10*gb, 0), AddMembers, "^Grow to 4 members, and move", 0.3},
		"full and uneven":  {three, usual, MaxQuota, plane(uneven(widgets, 10*gb, 0)), AddMembers, "^Grow to 4 members", 0.8},
		"full, with ranges": {
			three[:2], append(apart, rule("/c/", "ash", "birch")), MaxQuota, keys("/c/%d", 3000, 7*gb, 0), AddMembers, "3 members", 0.4,
		},
		"one full member": {three[:1], nil, MaxQuota, keys("/app/%d", 3000, 4*gb, 0), AddMembers, "^Grow to 2 members", 0.55},
		"one hot key":     {three, nil, MaxQuota, keys("hot-%d", 1, 1, 10*mb), NoLayout, `the key "hot-0"`, 0},
	} {
		t.Run(name, func(t *testing.T) {
			ring, err := keyspace.NewRing(c.names, topology.DefaultSlots, keyspace.Policy{})
			require.NoError(t, err)
			ring, err = ring.WithRules(c.rules, '/')
			require.NoError(t, err)
			a := adviseOn(ring, c.pairs, c.quota)
			require.Equal(t, c.kind, a.Kind, a.Text())
			require.Regexp(t, c.verdict, a.Verdict, a.Text())
			require.Len(t, a.Current, len(c.names))
			require.Equal(t, c.moves > 0, a.Layout != nil)
			if a.Layout == nil {
				return
			}
			require.Contains(t, actions(a), Reshard)
			next := requireSound(t, a.Layout, c.pairs)
			require.NotContains(t, next.Names(), "member-1", "a removed member has had that name")
			var moves, total float64
			for _, p := range c.pairs {
				total += float64(p.bytes)
				if key := []byte(p.key); ring.Names()[ring.MemberOf(key)] != next.Names()[next.MemberOf(key)] {
					moves += float64(p.bytes)
				}
			}
			require.InEpsilon(t, moves, a.Layout.Moves, 1e-6)
			require.LessOrEqual(t, moves/total, c.moves, a.Text())
			require.Equal(t, Keep, adviseOn(next, c.pairs, MaxQuota).Kind, "advice that was followed is not taken back")
		})
	}
}

func TestAFullMemberIsSentToReclaim(t *testing.T) {
	ring, err := keyspace.NewRing([]string{"ash"}, topology.DefaultSlots, keyspace.Policy{})
	require.NoError(t, err)
	full := []Etcd{measured(Etcd{Name: "ash", Full: true}, keys("/app/%d", 10, mb, 0))}
	a := ForMembers(full, Cluster{Ring: ring, Slots: topology.DefaultSlots, Separator: '/'}, MaxQuota)
	require.Contains(t, a.Text(), "`metaetcd member reclaim`")
	require.Contains(t, ForEtcds(full, MaxQuota).Text(), "`etcdctl alarm disarm`")
}
