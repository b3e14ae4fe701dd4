package keyspace

import (
	"bytes"
	"strconv"
)

// Range is a range of keys in the convention of etcd's requests:
//
//   - If End is empty, it is the single key Key.
//   - If End is {0}, it is every key from Key on.
//   - Otherwise it is [Key, End), which is empty unless End is above Key.
//
// Keys are compared bytewise. The zero Range is the single key "".
type Range struct{ Key, End []byte }

// noEnd is the End of an unbounded range.
var noEnd = []byte{0}

// RangeOf returns the range for a request's key and end.
func RangeOf(key, end []byte) Range { return Range{key, end} }

// From returns the range of all keys at or above key.
func From(key []byte) Range { return Range{key, noEnd} }

// Prefix returns the range of all keys that begin with prefix. The empty prefix
// matches every key.
func Prefix(prefix []byte) Range { return Range{prefix, PrefixEnd(prefix)} }

// PrefixEnd returns the lowest key above all keys that begin with prefix, or
// {0} if there is none. The result is newly allocated.
func PrefixEnd(prefix []byte) []byte {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] < 0xff {
			end := bytes.Clone(prefix[:i+1])
			end[i]++
			return end
		}
	}
	return bytes.Clone(noEnd)
}

// Single reports whether the range has the single-key form. [k, k+"\x00") also
// holds one key, but is not Single.
func (r Range) Single() bool { return len(r.End) == 0 }

// Unbounded reports whether the range has no upper bound.
func (r Range) Unbounded() bool { return len(r.End) == 1 && r.End[0] == 0 }

// Empty reports whether no key can be in the range.
func (r Range) Empty() bool {
	return !r.Single() && !r.Unbounded() && bytes.Compare(r.Key, r.End) >= 0
}

// Contains reports whether a key is in the range.
func (r Range) Contains(key []byte) bool {
	if r.Single() {
		return bytes.Equal(key, r.Key)
	}
	return bytes.Compare(key, r.Key) >= 0 && (r.Unbounded() || bytes.Compare(key, r.End) < 0)
}

// emptyRange contains no key.
var emptyRange = Range{[]byte{1}, []byte{1}}

// Above returns the part of the range at or above key, which may be Empty.
func (r Range) Above(key []byte) Range {
	switch {
	case bytes.Compare(r.Key, key) >= 0:
		return r
	case r.Single():
		return emptyRange
	}
	return Range{key, r.End}
}

// Overlaps reports whether a key can be in both ranges.
func (r Range) Overlaps(o Range) bool {
	if r.Empty() || o.Empty() {
		return false
	}
	return r.Contains(o.Key) || o.Contains(r.Key)
}

// Includes reports whether every key of o is in the range.
func (r Range) Includes(o Range) bool {
	if o.Empty() || o.Single() {
		return o.Empty() || r.Contains(o.Key)
	}
	if !r.Contains(o.Key) {
		return false
	}
	return r.Unbounded() || (!o.Unbounded() && bytes.Compare(o.End, r.span().to) <= 0)
}

// String returns a string that identifies the range uniquely.
func (r Range) String() string {
	return strconv.Quote(string(r.Key)) + "-" + strconv.Quote(string(r.End))
}
