package keyspace

import (
	"bytes"

	"github.com/cespare/xxhash/v2"
)

// DefaultSeparator ends a segment of a key unless the Policy names another
// byte.
const DefaultSeparator = '/'

// Policy selects the part of a key that determines its placement. The zero
// Policy uses the whole key.
//
// If Segments is n > 0, it uses the prefix up to and including the n-th
// Separator, so all keys below that prefix share a member. The prefix key,
// which is the prefix without its last Separator, goes to the same member,
// because a client that lists the prefix may read it too. Any other key with
// fewer separators is hashed whole.
type Policy struct {
	Segments  int
	Separator byte // 0 means DefaultSeparator

	// SeparatePrefixKey hashes the prefix key whole as well, as topology format
	// 2 requires.
	SeparatePrefixKey bool
}

// canonical fills in the default and clears fields that have no effect.
func (p Policy) canonical() Policy {
	switch {
	case p.Segments == 0:
		return Policy{}
	case p.Separator == 0:
		p.Separator = DefaultSeparator
	}
	return p
}

// isPrefixKey reports whether key is a prefix key that is placed with the keys
// below it.
func (p Policy) isPrefixKey(key []byte) bool {
	return p.Segments > 0 && !p.SeparatePrefixKey && bytes.Count(key, []byte{p.Separator}) == p.Segments-1
}

// route returns the length of the part of key that determines its slot. If
// shared is true, every key that begins with that part has the same slot.
// Otherwise the result applies only to key itself, and the caller must append
// the Separator if it is a prefix key.
func (p Policy) route(key []byte) (n int, shared bool) {
	if p.Segments == 0 {
		return len(key), false
	}
	for range p.Segments {
		i := bytes.IndexByte(key[n:], p.Separator)
		if i < 0 {
			return len(key), false
		}
		n += i + 1
	}
	return n, true
}

// hash returns the hash of a key's routing part.
func (p Policy) hash(key []byte) uint64 {
	n, shared := p.route(key)
	if shared || !p.isPrefixKey(key) {
		return xxhash.Sum64(key[:n])
	}
	var d xxhash.Digest // avoids appending to the caller's key
	d.Reset()
	_, _ = d.Write(key)
	_, _ = d.Write([]byte{p.Separator})
	return d.Sum64()
}
