package keyspace

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"sort"

	"github.com/cespare/xxhash/v2"
)

// BlockSlots is the number of slots that a rule has on each of its members.
// Like the hash functions, it is part of the storage format.
const BlockSlots = 128

// NoRule is the index of the rule for keys that no rule covers.
const NoRule = -1

// placedRule is a rule with its members and slots.
type placedRule struct {
	policy  Policy
	members []int    // ascending
	seeds   []uint64 // the hashes of the members' names
	first   int      // the first slot of the first member's block
}

// region is a part of the keyspace whose keys have the same innermost rule. It
// ends where the next begins.
type region struct {
	from []byte
	rule int
	// prefixKey is true if the region holds only the key that is the rule's
	// prefix without the last separator.
	prefixKey bool
}

// WithRules returns a copy of r, which must not have rules yet, in which the given
// rules place the keys that they cover. Each pair of rule and member gets a block of
// slots after the ring's own slots. separator ends the rules' segments; 0 means
// DefaultSeparator.
func (r *Ring) WithRules(rules []Rule, separator byte) (*Ring, error) {
	rules, err := CanonicalRules(rules, separator)
	if err != nil || len(rules) == 0 {
		return r, err
	}
	x := *r
	x.rules, x.separator, x.owner = rules, cmp.Or(separator, DefaultSeparator), slices.Clone(r.owner)
	for _, rule := range rules {
		p := placedRule{policy: Policy{Segments: rule.Segments, Separator: x.separator}, first: len(x.owner)}
		names := rule.Members
		if len(names) == 0 {
			names = r.names
		}
		for _, name := range names {
			m, found := slices.BinarySearch(r.names, name)
			if !found {
				return nil, fmt.Errorf("metaetcd: placement rule for %s: there is no member %q, only %q",
					rule, name, r.names)
			}
			p.members, p.seeds = append(p.members, m), append(p.seeds, xxhash.Sum64String(name))
			x.owner = append(x.owner, slices.Repeat([]int{m}, BlockSlots)...)
		}
		if len(x.owner) > MaxSlots {
			return nil, fmt.Errorf("metaetcd: placement rule for %s: more than %d slots are needed, since a rule takes %d on each of its members: use fewer rules, name fewer members in them, or lower the slot count",
				rule, MaxSlots, BlockSlots)
		}
		x.placed = append(x.placed, p)
	}
	x.regions = regionsOf(rules, x.separator)
	return &x, nil
}

// regionsOf divides the keyspace by canonical rules.
func regionsOf(rules []Rule, separator byte) []region {
	bounds, prefixKeys := [][]byte{{}}, map[string]int{}
	ranges := make([]Range, len(rules))
	for i, rule := range rules {
		ranges[i] = rule.Range()
		s := ranges[i].span()
		bounds = append(bounds, s.from, s.to) // an open end is nil, and equals the first bound
		if key, ok := bytes.CutSuffix([]byte(rule.Prefix), []byte{separator}); ok && len(key) > 0 {
			prefixKeys[string(key)] = i
			bounds = append(bounds, key, append(bytes.Clone(key), 0))
		}
	}
	slices.SortFunc(bounds, bytes.Compare)
	var regions []region
	for _, from := range slices.CompactFunc(bounds, bytes.Equal) {
		next := region{from: from, rule: NoRule}
		for i, r := range ranges {
			if r.Contains(from) {
				next.rule = i // inner rules come later
			}
		}
		if i, ok := prefixKeys[string(from)]; ok {
			next.rule, next.prefixKey = i, true
		}
		regions = append(regions, next)
	}
	return regions
}

// regionAt returns the index of a key's region. The ring must have rules.
func (r *Ring) regionAt(key []byte) int {
	return sort.Search(len(r.regions), func(i int) bool { return bytes.Compare(r.regions[i].from, key) > 0 }) - 1
}

// Rules returns the rules in canonical form.
func (r *Ring) Rules() []Rule {
	rules := slices.Clone(r.rules)
	for i := range rules {
		rules[i].Members = slices.Clone(rules[i].Members)
	}
	return rules
}

// RuleOf returns the index in Rules of the rule that places a key, or NoRule.
func (r *Ring) RuleOf(key []byte) int {
	if r.regions == nil {
		return NoRule
	}
	return r.regions[r.regionAt(key)].rule
}

// ruledSlot returns the slot of a key in a region that has a rule. The routing
// part picks the member, and the whole key the slot within the member's block,
// so that keys which live together do not share a slot clock.
func (r *Ring) ruledSlot(in region, key []byte) int {
	p := &r.placed[in.rule]
	routed := key
	if in.prefixKey {
		routed = []byte(r.rules[in.rule].Prefix)
	}
	return p.first + p.pick(routed)*BlockSlots + int(xxhash.Sum64(key)%BlockSlots)
}

// pick chooses the member that holds a key, by rendezvous hashing, and returns its
// position among the rule's members.
func (p *placedRule) pick(key []byte) (best int) {
	if len(p.members) == 1 {
		return 0
	}
	hash := p.policy.hash(key)
	var maxWeight uint64
	for i, seed := range p.seeds {
		if w := mix(hash ^ seed); w > maxWeight {
			best, maxWeight = i, w
		}
	}
	return best
}

// mix is the finalizer of SplitMix64: every bit of the result depends on every
// bit of x.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
