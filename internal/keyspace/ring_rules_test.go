package keyspace

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func ruled(t require.TestingT, names []string, p Policy, rules ...Rule) *Ring {
	r, err := NewRing(names, 64, p)
	require.NoError(t, err)
	r, err = r.WithRules(rules, 0)
	require.NoError(t, err)
	return r
}

var (
	trees        = []string{"ash", "birch", "cedar", "dogwood", "elm"}
	controlPlane = []Rule{
		{Prefix: "/registry/pods/", Members: []string{"elm", "dogwood"}, Segments: 4},
		{Prefix: "/registry/", Members: []string{"ash"}},
		{Prefix: "/registry/leases/", Members: []string{"birch"}},
		{Start: "/registry/events/", End: "/registry/f", Members: []string{"cedar"}},
	}
)

func TestInnermostRulePlacesAKey(t *testing.T) {
	r := ruled(t, trees, Policy{}, controlPlane...)
	for key, want := range map[string]string{
		"/registry": "ash", "/registry/": "ash", "/registry/secrets/a": "ash", "/registry/leases.x": "ash", "/registry/leases0": "ash",
		"/registry/leases": "birch", "/registry/leases/": "birch", "/registry/leases/a/b": "birch",
		"/registry/events": "ash", "/registry/events/": "cedar", "/registry/ez": "cedar", "/registry/f": "ash",
	} {
		require.Equal(t, want, trees[r.MemberOf([]byte(key))], key)
	}
	plain := ruled(t, trees, Policy{})
	for _, key := range []string{"/registr", "/registry.", "/registry0", "compact_rev_key"} {
		require.Equal(t, NoRule, r.RuleOf([]byte(key)), key)
		require.Equal(t, plain.Slot([]byte(key)), r.Slot([]byte(key)), key)
	}
	require.Equal(t, []int{3, 4}, r.MembersOf([]byte("/registry/pods/"), []byte("/registry/pods0")))
	require.Len(t, r.MembersOf([]byte("/registry/pods/x/"), []byte("/registry/pods/x0")), 1)
	require.Equal(t, []int{0, 1}, r.MembersOf([]byte("/registry/l"), []byte("/registry/m")))
}

// Stored keys would become unreachable if these slots changed.
func TestRuledSlotsAreAFormat(t *testing.T) {
	r := ruled(t, trees, Policy{}, controlPlane...)
	var got []int
	for _, key := range []string{"/registry/a", "/registry/events/a", "/registry/leases", "/registry/pods", "/registry/pods/a/x", "/registry/pods/b/x", "/registry/pods/c/x", "/registry/pods/d/x"} {
		got = append(got, r.Slot([]byte(key)))
	}
	require.Equal(t, []int{108, 289, 337, 490, 515, 520, 574, 549}, got)
}

func TestKeysThatLiveTogetherSpreadOverSlots(t *testing.T) {
	r := ruled(t, trees, Policy{}, controlPlane...)
	slots, members := map[int]bool{}, map[int]bool{}
	for i := range 20 * BlockSlots {
		slot := r.Slot(fmt.Appendf(nil, "/registry/pods/default/%d", i))
		slots[slot], members[r.Owner(slot)] = true, true
	}
	require.Len(t, members, 1)
	require.Len(t, slots, BlockSlots)
}

func TestOneMoreMemberTakesOnlyItsShareOfARule(t *testing.T) {
	const keys = 20_000
	before, after := ruled(t, trees[:4], Policy{}, Rule{Prefix: "k"}), ruled(t, trees, Policy{}, Rule{Prefix: "k"})
	held := make([]int, len(trees))
	for i := range keys {
		key := fmt.Appendf(nil, "k%d", i)
		m := after.MemberOf(key)
		require.Contains(t, []int{before.MemberOf(key), 4}, m)
		held[m]++
	}
	for _, n := range held {
		require.InEpsilon(t, keys/len(trees), n, 0.05)
	}
}

func TestBadRulesAreNamed(t *testing.T) {
	var many []Rule
	for i := range 103 {
		many = append(many, Rule{Prefix: fmt.Sprintf("%03d", i)})
	}
	for want, rules := range map[string][]Rule{
		`prefix "a": it has both`:                          {{Prefix: "a", End: "b"}},
		`range ["b", "a"): the end is not above`:           {{Start: "b", End: "a"}},
		`prefix "a": segments is -1`:                       {{Prefix: "a", Segments: -1}},
		`prefix "a": there is no member "oak"`:             {{Prefix: "a", Members: []string{"oak"}}},
		`all keys: it names the member "ash" twice`:        {{Members: []string{"ash", "elm", "ash"}}},
		`prefix "/a/": all its keys share`:                 {{Prefix: "/a/", Segments: 2, Members: []string{"ash", "elm"}}},
		`range ["a", "c") and range from "b" overlap`:      {{Start: "b"}, {Start: "a", End: "c"}, {Start: "a1", End: "a2"}},
		`prefix "a" and range ["a", "b") cover the same`:   {{Prefix: "a"}, {Start: "a", End: "b"}},
		`range from "a" and range from "a" cover the same`: {{Start: "a"}, {Start: "a", End: "\x00"}},
		`prefix "102": more than 65536 slots`:              many,
	} {
		_, err := ruled(t, trees, Policy{}).WithRules(rules, 0)
		require.ErrorContains(t, err, want)
	}
}

// The model is a scan of the rules. Keys are short, so that they often lie on
// the rules' bounds.
func TestRulesAgainstModel(t *testing.T) {
	key := rapid.StringMatching(`[\x00/0a]{1,4}`)
	rapid.Check(t, func(t *rapid.T) {
		var rules []Rule
		for range rapid.IntRange(1, 6).Draw(t, "rules") {
			rule := Rule{Members: rapid.SliceOfNDistinct(rapid.SampledFrom(trees), 0, 2, rapid.ID).Draw(t, "members"), Segments: rapid.IntRange(0, 2).Draw(t, "segments")}
			if rapid.Bool().Draw(t, "by prefix") {
				rule.Prefix = key.Draw(t, "prefix")
			} else {
				rule.Start, rule.End = key.Draw(t, "start")[1:], key.Draw(t, "end")[1:]
			}
			if _, err := CanonicalRules(append(slices.Clone(rules), rule), 0); err == nil {
				rules = append(rules, rule)
			}
		}
		policy := Policy{Segments: rapid.IntRange(0, 2).Draw(t, "policy")}
		r := ruled(t, trees, policy, rules...)
		require.Equal(t, r, ruled(t, trees, policy, rapid.Permutation(rules).Draw(t, "order")...))

		asked := Range{[]byte(key.Draw(t, "from")), []byte(key.Draw(t, "to"))}
		members := r.MembersOf(asked.Key, asked.End)
		slot, shared := r.OneSlot(asked.Key, asked.End)
		for _, k := range rapid.SliceOfN(key, 40, 40).Draw(t, "keys") {
			want := innermost(r.Rules(), k)
			require.Equal(t, want, r.RuleOf([]byte(k)), "%q", k)
			if want != NoRule && len(r.Rules()[want].Members) > 0 {
				require.Contains(t, r.Rules()[want].Members, trees[r.MemberOf([]byte(k))])
			}
			if asked.Contains([]byte(k)) {
				require.Contains(t, members, r.MemberOf([]byte(k)), "%q", k)
				require.True(t, !shared || slot == r.Slot([]byte(k)), "%q", k)
				span := r.SlotsIn(asked)
				require.True(t, span.First <= r.Slot([]byte(k)) && r.Slot([]byte(k)) <= span.Last, "%q", k)
			}
		}
	})
}

func innermost(rules []Rule, key string) int {
	best := NoRule
	for i, r := range rules {
		if named, ok := strings.CutSuffix(r.Prefix, "/"); ok && named == key {
			return i
		}
		if r.Range().Contains([]byte(key)) && (best == NoRule || SetOf(rules[best].Range()).Outside(r.Range()) == nil) {
			best = i
		}
	}
	return best
}
