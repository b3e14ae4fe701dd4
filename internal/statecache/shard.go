package statecache

import "sync"

// ways bounds the keys of a shard. With fewer, some shards would forget much before the cache is full.
const ways = 64

// shard is a part of the cache, so small that it is searched from end to end. Each write looks its key up four times, and a map with a linked
// list has twice as many pointers to follow.
type shard struct {
	mu      sync.Mutex
	entries []entry
	size    int       // how many there may be
	used    int       // of order
	order   [ways]ref // the most recently used first; behind those in use, the entries that are free
}

// ref is the place of an entry, with some bits of the hash of its key.
type ref struct{ tag, entry uint16 }

type entry struct {
	key   string
	state State
}

// find returns what is cached of a key, and where that is in the order. nil: nothing is.
func (s *shard) find(tag uint16, key []byte) (*State, int) {
	for i, r := range s.order[:s.used] {
		if r.tag == tag && s.entries[r.entry].key == string(key) {
			return &s.entries[r.entry].state, i
		}
	}
	return nil, 0
}

// use makes the i-th of the order the first.
func (s *shard) use(i int) {
	r := s.order[i]
	copy(s.order[1:], s.order[:i])
	s.order[0] = r
}

// remove frees the i-th of the order.
func (s *shard) remove(i int) {
	r := s.order[i]
	copy(s.order[i:], s.order[i+1:s.used])
	s.used--
	s.order[s.used], s.entries[r.entry] = r, entry{}
}

// learn updates a key or inserts it, in the place of the least recently used one if there is no other.
func (s *shard) learn(tag uint16, key []byte, state State) {
	if known, _ := s.find(tag, key); known != nil {
		known.update(state)
		return
	}
	s.used = min(s.used+1, s.size)
	last := &s.order[s.used-1]
	if n := len(s.entries); n < s.used {
		last.entry, s.entries = uint16(n), append(s.entries, entry{})
	}
	last.tag, s.entries[last.entry] = tag, entry{string(key), state}
	s.use(s.used - 1)
}
