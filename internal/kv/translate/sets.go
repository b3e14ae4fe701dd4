package translate

import (
	"slices"

	"go.etcd.io/etcd/pkg/v3/adt"
)

// A transaction can be as large as its members allow, so these helpers avoid
// quadratic work. Most transactions have one or two operations, for which a
// scan is cheaper than a map or a tree.

// maxLinearScan is the largest size at which a scan beats a map.
const maxLinearScan = 16

// orderedSet is a set that keeps its elements in insertion order.
type orderedSet[K comparable] struct {
	names []K
	index map[K]int // index maps each element to its position in names. It is nil while the set is small.
}

// add inserts name unless it is present. It returns the element's index and
// whether it was inserted.
func (f *orderedSet[K]) add(name K) (place int, added bool) {
	if f.index == nil {
		if i := slices.Index(f.names, name); i >= 0 {
			return i, false
		}
	} else if i, ok := f.index[name]; ok {
		return i, false
	}
	f.names = append(f.names, name)
	switch {
	case f.index != nil:
		f.index[name] = len(f.names) - 1
	case len(f.names) > maxLinearScan:
		f.index = make(map[K]int, 2*len(f.names))
		for i, n := range f.names {
			f.index[n] = i
		}
	}
	return len(f.names) - 1, true
}

// rangeUnion is a union of key ranges. The zero value is empty.
type rangeUnion struct {
	keys   map[string]struct{}
	ranges adt.IntervalTree
}

// add adds a range in etcd's convention.
func (c *rangeUnion) add(r Range) {
	if r.Single() {
		if c.keys == nil {
			c.keys = map[string]struct{}{}
		}
		c.keys[string(r.Key)] = struct{}{}
		return
	}
	ivl, empty := interval(r)
	if empty {
		return
	}
	if c.ranges == nil {
		c.ranges = adt.NewIntervalTree()
	}
	if c.ranges.Find(ivl) == nil {
		c.ranges.Insert(ivl, nil)
	}
}

// interval converts a range in etcd's convention to an adt.Interval.
func interval(r Range) (ivl adt.Interval, empty bool) {
	switch {
	case r.Single():
		return adt.NewBytesAffinePoint(r.Key), false
	case r.Unbounded():
		return adt.NewBytesAffineInterval(r.Key, nil), false
	case r.Empty():
		return ivl, true
	}
	return adt.NewBytesAffineInterval(r.Key, r.End), false
}

// has reports whether a key lies in some range.
func (c *rangeUnion) has(key []byte) bool {
	if _, ok := c.keys[string(key)]; ok {
		return true
	}
	return c.ranges != nil && c.ranges.Intersects(adt.NewBytesAffinePoint(key))
}

// distinct sorts ids and removes duplicates, in place.
func distinct(ids []int64) []int64 {
	slices.Sort(ids)
	return slices.Compact(ids)
}
