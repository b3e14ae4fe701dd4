package mergedlog

import (
	"slices"
	"sort"
)

// index records the member revisions at which a member's highest stamp grew. These revisions are
// enough to find the base of any snapshot since the stream began. When the index reaches bound
// entries, thin merges the older half in pairs. A snapshot at an old revision may then have an
// earlier base and a longer tail, but is still correct.
type index struct {
	bound   int
	base    int64 // highest stamp before the first entry
	entries []indexEntry
}

// indexEntry records that the member's highest stamp grew to highest at member revision rev.
// closed is the member's closed revision when rev arrived. All three fields ascend between
// entries, the first two strictly. When thin merges two entries, the result has the later
// entry's highest, and the earlier entry's rev and closed.
type indexEntry struct{ rev, highest, closed int64 }

func (x *index) add(rev, highest, closed int64) {
	if len(x.entries) >= x.bound {
		x.thin()
	}
	x.entries = append(x.entries, indexEntry{rev, highest, closed})
}

// thin merges the older half of the entries in pairs. A merged entry keeps the earlier member
// revision, because a snapshot's base may be too old but not too new. It keeps the earlier closed
// revision, because the search for a tail may go too far but must not stop short.
func (x *index) thin() {
	half := len(x.entries) / 4 * 2
	for i := 0; i < half; i += 2 {
		x.entries[i/2] = indexEntry{x.entries[i].rev, x.entries[i+1].highest, x.entries[i].closed}
	}
	x.entries = slices.Delete(x.entries, half/2, half)
}

// bounds returns lo, a member revision before any stamp above r, and hi, the last member revision
// that may hold a stamp <= r. position is the member revision that the stream has reached. ok is
// false if the member had a stamp above r before the index's first entry.
func (x *index) bounds(r, position int64) (lo, hi int64, ok bool) {
	if r < x.base {
		return 0, 0, false
	}
	lo, hi = position, position
	if i := sort.Search(len(x.entries), func(i int) bool { return x.entries[i].highest > r }); i < len(x.entries) {
		lo = x.entries[i].rev - 1
	}
	if i := sort.Search(len(x.entries), func(i int) bool { return x.entries[i].closed >= r }); i < len(x.entries) {
		hi = x.entries[i].rev - 1
	}
	return lo, max(lo, hi), true
}

// highestAt returns an upper bound for the stamps that the member had received by member revision
// rev.
func (x *index) highestAt(rev int64) int64 {
	i := sort.Search(len(x.entries), func(i int) bool { return x.entries[i].rev > rev })
	if i == 0 {
		return x.base
	}
	return x.entries[i-1].highest
}

// forget drops the entries that are needed only for snapshots at revisions below r.
func (x *index) forget(r int64) {
	n := sort.Search(len(x.entries), func(i int) bool { return x.entries[i].highest > r })
	if n > 0 {
		x.base = x.entries[n-1].highest
		x.entries = slices.Delete(x.entries, 0, n)
	}
}
