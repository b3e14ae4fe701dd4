package translate

import (
	"bytes"
	"slices"
	"sort"
)

// presence tracks which keys exist while the steps of a run are applied under
// locks. For each participant it covers the keys that the transaction names and
// the keys that were read from its deleted ranges.
type presence struct {
	x     *Cross
	known [][]keyThere // by participant, in key order
}

type keyThere struct {
	key         []byte
	before, now bool // before is set only for keys that the transaction names
}

func (x *Cross) presence() *presence {
	p := &presence{x: x, known: make([][]keyThere, len(x.shares))}
	for i, s := range x.shares {
		var ks []keyThere
		for j, k := range s.Keys {
			there := x.locked[i].states[j].KV != nil
			ks = append(ks, keyThere{k, there, there})
		}
		for j := range s.Deleted {
			for _, kv := range x.locked[i].deleted[j].GetKvs() {
				ks = append(ks, keyThere{key: kv.Key, now: true})
			}
		}
		// The sort is stable, so of two duplicates the named key is kept.
		slices.SortStableFunc(ks, func(a, b keyThere) int { return bytes.Compare(a.key, b.key) })
		p.known[i] = slices.CompactFunc(ks, func(a, b keyThere) bool { return bytes.Equal(a.key, b.key) })
	}
	return p
}

// set records whether a key that the transaction names exists, and returns the
// previous value.
func (p *presence) set(key []byte, there bool) (was bool) {
	ks := p.known[p.x.shareOf(key)]
	i, _ := slices.BinarySearchFunc(ks, key, func(k keyThere, key []byte) int { return bytes.Compare(k.key, key) })
	was, ks[i].now = ks[i].now, there
	return was
}

// remove deletes the keys in one of a participant's deleted ranges and returns
// their number. If the range's keys were not read, it is the transaction's only
// deleted range. The number is then the member's count, adjusted for the keys
// that the transaction wrote individually.
func (p *presence) remove(share, place int) (n int) {
	s := &p.x.shares[share]
	if !s.named {
		n = int(p.x.locked[share].deleted[place].GetCount())
	}
	r := s.Deleted[place]
	ks := p.known[share]
	for i := sort.Search(len(ks), func(i int) bool { return bytes.Compare(ks[i].key, r.Key) >= 0 }); i < len(ks) && r.Contains(ks[i].key); i++ {
		k := &ks[i]
		if k.before && !s.named {
			n--
		}
		if k.now {
			n++
		}
		k.now = false
	}
	return n
}
