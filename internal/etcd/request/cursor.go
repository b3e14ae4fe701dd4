package request

import (
	"bytes"
	"math/bits"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	// maxCounted is how many keys etcd may count for a page before a Cursor narrows
	// its range. Writes wait while etcd counts.
	maxCounted = 50_000
	// A small page may have countedPerKey keys counted for each of its own, and any
	// page minCounted. Lower limits would save etcd's CPU, and cost more round trips.
	countedPerKey = 16
	minCounted    = 4096
)

// Cursor is a position in a range. etcd counts all keys of a request's range, whatever
// its limit, which would make a scan quadratic. So a Cursor asks only for the keys
// that share a prefix with its position. The prefix grows whenever etcd has counted
// too many, and shrinks when its keys are exhausted. It only affects the cost: with
// any prefix, a page begins where the previous one has ended.
//
// The prefix is measured in bits. One byte less could mean 256 times the keys.
type Cursor struct {
	rest    keyspace.Range // the part that has not been read yet
	lastKey []byte         // that has been read, or nil
	prefix  int            // the next page's keys share this many bits with rest.Key
	// step is how many bits widen skips. It doubles while pages are empty, so a long
	// run of bytes that all keys share costs few requests.
	step int
	// tooShort has the prefixes of rest.Key that have had too many keys, in ascending
	// order. No step goes beyond the last, because a shorter one has even more keys.
	tooShort []int
}

// NewCursor returns a Cursor at the start of a range.
func NewCursor(keys keyspace.Range) *Cursor { return &Cursor{rest: keys} }

// Clone returns a Cursor that advances independently of c.
func (c *Cursor) Clone() *Cursor {
	clone := *c
	clone.tooShort = slices.Clone(c.tooShort)
	return &clone
}

// Next returns the range to request for the next page.
func (c *Cursor) Next() (key, end []byte) { return c.rest.Key, c.end() }

// end returns the end of the next page's range.
func (c *Cursor) end() []byte {
	highest := make([]byte, (c.prefix+7)/8) // of the byte strings with the prefix
	copy(highest, c.rest.Key)
	if partial := c.prefix % 8; partial > 0 {
		highest[len(highest)-1] |= 0xff >> partial
	}
	if part := keyspace.Prefix(highest); !part.Unbounded() && c.rest.Contains(part.End) {
		return part.End
	}
	return c.rest.End
}

// Advance moves past a page, and reports whether keys may remain.
func (c *Cursor) Advance(page *pb.RangeResponse) bool {
	previous := c.lastKey
	if len(page.Kvs) > 0 {
		c.lastKey = bytes.Clone(page.Kvs[len(page.Kvs)-1].Key)
		c.step = 0
	}
	if page.More && len(page.Kvs) > 0 {
		c.rest.Key = slices.Concat(c.lastKey, []byte{0})
		if page.Count > int64(min(max(countedPerKey*len(page.Kvs), minCounted), maxCounted)) {
			c.narrow(previous, page.Kvs[0].Key)
		}
		return true
	}
	end := c.end()
	if bytes.Equal(end, c.rest.End) {
		return false
	}
	c.widen(end)
	return true
}

// narrow lengthens the prefix after a page for which etcd has counted too many keys.
// first is that page's first key, and previous the key before it, or nil.
func (c *Cursor) narrow(previous, first []byte) {
	c.tooShort = append(c.tooShort, c.prefix)
	if branch := sharedBits(previous, first) + 1; previous != nil && branch > c.prefix {
		// widen has skipped the bit at which the keys branch.
		c.prefix = branch
		return
	}
	// Too long a prefix costs a few small requests, and too short a one another count.
	c.prefix = max(c.prefix+1, sharedBits(first, c.lastKey))
}

// widen continues at the end of an exhausted prefix. It chooses the shortest prefix
// that begins there, less the step.
func (c *Cursor) widen(end []byte) {
	shared := sharedBits(c.rest.Key, end)
	c.rest.Key = end
	// The first of tooShort is the empty prefix, so it stays.
	for c.tooShort[len(c.tooShort)-1] > shared {
		c.tooShort = c.tooShort[:len(c.tooShort)-1]
		c.step = 0
	}
	c.prefix = max(shared+1-c.step, c.tooShort[len(c.tooShort)-1])
	c.step = max(2*c.step, 1)
}

// sharedBits returns the length of the common prefix of two keys.
func sharedBits(a, b []byte) int {
	shorter := min(len(a), len(b))
	for i := range shorter {
		if a[i] != b[i] {
			return 8*i + bits.LeadingZeros8(a[i]^b[i])
		}
	}
	return 8 * shorter
}
