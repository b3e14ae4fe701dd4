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
	known [][]keyPresence // known holds each participant's keys, in key order.
}

type keyPresence struct {
	key []byte
	// These say whether the key existed before the transaction, and whether it exists after the
	// steps so far. The before field is set only for keys that the transaction names.
	before, now bool
}

func (x *Cross) presence() *presence {
	p := &presence{x: x, known: make([][]keyPresence, len(x.participants))}
	for i, s := range x.participants {
		var ks []keyPresence
		for j, k := range s.Keys {
			present := x.locked[i].states[j].KV != nil
			ks = append(ks, keyPresence{k, present, present})
		}
		for j := range s.Deleted {
			for _, kv := range x.locked[i].deleted[j].GetKvs() {
				ks = append(ks, keyPresence{key: kv.Key, now: true})
			}
		}
		// If a key was both named by the transaction and read from a deleted range, the stable
		// sort puts the named entry first, so CompactFunc keeps that entry.
		slices.SortStableFunc(ks, func(a, b keyPresence) int { return bytes.Compare(a.key, b.key) })
		p.known[i] = slices.CompactFunc(ks, func(a, b keyPresence) bool { return bytes.Equal(a.key, b.key) })
	}
	return p
}

// set records whether a key that the transaction names exists, and returns the
// previous value.
func (p *presence) set(key []byte, present bool) (was bool) {
	ks := p.known[p.x.participantOf(key)]
	i, _ := slices.BinarySearchFunc(ks, key, func(k keyPresence, key []byte) int { return bytes.Compare(k.key, key) })
	was = ks[i].now
	ks[i].now = present
	return was
}

// remove records that the keys in a deleted range no longer exist, and returns how many existed.
// participant is an index into Cross.participants, and place is an index into that participant's
// Deleted. If the range's keys were only counted, it overlaps no other deleted range. The result
// is then the member's count, adjusted for the keys that the transaction wrote individually.
func (p *presence) remove(participant, place int) (n int) {
	s := &p.x.participants[participant]
	if !s.readDeletedKeys {
		n = int(p.x.locked[participant].deleted[place].GetCount())
	}
	r := s.Deleted[place]
	ks := p.known[participant]
	for i := sort.Search(len(ks), func(i int) bool { return bytes.Compare(ks[i].key, r.Key) >= 0 }); i < len(ks) && r.Contains(ks[i].key); i++ {
		k := &ks[i]
		if k.before && !s.readDeletedKeys {
			n--
		}
		if k.now {
			n++
		}
		k.now = false
	}
	return n
}
