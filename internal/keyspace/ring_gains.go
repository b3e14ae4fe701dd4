package keyspace

import (
	"bytes"
	"slices"
)

// Gains returns ranges that hold all keys which the named member owns in other, but
// not in r. They may hold further keys. There are none where other only adds members,
// because rendezvous hashing then moves keys only to those.
func (r *Ring) Gains(other *Ring, name string) (gains []Range) {
	bounds := [][]byte{{0}}
	for _, in := range slices.Concat(r.regions, other.regions) {
		if len(in.from) > 0 {
			bounds = append(bounds, in.from)
		}
	}
	slices.SortFunc(bounds, bytes.Compare)
	bounds = append(slices.CompactFunc(bounds, bytes.Equal), noEnd)
	for i, from := range bounds[:len(bounds)-1] {
		if r.spreadAt(from).mayGain(other.spreadAt(from), name) {
			gains = append(gains, Range{from, bounds[i+1]})
		}
	}
	return gains
}

// spread says how the keys of a region get their members.
type spread struct {
	names  []string
	policy Policy
	slots  int // 0 for a rule
}

func (r *Ring) spreadAt(key []byte) (s spread) {
	rule := r.RuleOf(key)
	switch {
	case rule == NoRule:
		return spread{r.names, r.policy, r.hashed}
	case r.regions[r.regionAt(key)].prefixKey:
		return spread{names: []string{r.names[r.MemberOf(key)]}}
	}
	s.policy = r.placed[rule].policy
	for _, m := range r.placed[rule].members {
		s.names = append(s.names, r.names[m])
	}
	return s
}

// mayGain reports whether next may give a member a key that s does not.
func (s spread) mayGain(next spread, name string) bool {
	if !slices.Contains(next.names, name) || slices.Equal(s.names, []string{name}) {
		return false
	}
	leaves := func(name string) bool { return !slices.Contains(next.names, name) }
	hashesAlike := s.policy == next.policy && s.slots == next.slots
	return !hashesAlike || !slices.Contains(s.names, name) || slices.ContainsFunc(s.names, leaves)
}
