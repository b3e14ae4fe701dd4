package history

import (
	"math"
	"sort"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// none is above every stamp.
const none = math.MaxInt64

// index summarizes the stamps in a member's revisions (after, upTo], so that lo and hi can be
// looked up in memory. Its entries cover that interval without gaps. It is immutable once built.
type index struct {
	after, upTo int64
	base        int64 // base is the highest stamp up to the member revision x.after.
	entries     []entry
}

// entry summarizes a run of consecutive member revisions, which starts after the previous entry and
// ends at the revision e.to. A run begins at a revision that raised the member's highest stamp. It
// contains several such revisions only if index.thin has merged entries. From one entry to the
// next, e.lowest never falls, and e.highest rises strictly once it is above index.base.
type entry struct {
	to      int64
	grown   int64 // grown is the entry's last revision that raised the highest stamp.
	highest int64 // highest stamp in this and all earlier entries
	// lowest is the lowest stamp of an event in this entry. After index.seal, it also covers all
	// later entries.
	lowest int64
}

// add appends the member revision rev, whose manifests list stamps up to highest. evs are its
// events, sorted by stamp.
func (x *index) add(rev, highest int64, evs []mergedlog.Event) {
	lowest := int64(none)
	if len(evs) > 0 {
		lowest = evs[0].Rev
	}
	before := x.base
	n := len(x.entries)
	if n > 0 {
		before = x.entries[n-1].highest
	}
	if n == 0 || highest > before {
		x.entries = append(x.entries, entry{rev, rev, max(before, highest), lowest})
		return
	}
	last := &x.entries[n-1]
	last.to = rev
	last.lowest = min(last.lowest, lowest)
}

// thin halves the number of entries by merging neighbors. The results of the lo and hi methods
// become less tight, but stay correct.
func (x *index) thin() {
	n := 0
	for i := 0; i < len(x.entries); i += 2 {
		e := x.entries[i]
		if i+1 < len(x.entries) {
			next := x.entries[i+1]
			e = entry{next.to, next.grown, next.highest, min(e.lowest, next.lowest)}
		}
		x.entries[n] = e
		n++
	}
	x.entries = x.entries[:n]
}

// seal finishes building x. It lowers each entry's lowest stamp to the minimum over that entry and
// all later ones, and then appends the entries of later, which must begin where x ends.
func (x *index) seal(later *index) {
	lowest := int64(none)
	if len(later.entries) > 0 {
		lowest = later.entries[0].lowest
	}
	for i := len(x.entries) - 1; i >= 0; i-- {
		lowest = min(lowest, x.entries[i].lowest)
		x.entries[i].lowest = lowest
	}
	x.entries = append(x.entries, later.entries...)
	x.upTo = later.upTo
}

// lo returns an interval [from, to] of member revisions that contains lo(r), for r >= x.base. grew
// is false if the index has no stamp above r, in which case lo(r) may be beyond the index.
func (x *index) lo(r int64) (from, to int64, grew bool) {
	i := sort.Search(len(x.entries), func(i int) bool { return x.entries[i].highest > r })
	if i == len(x.entries) {
		return x.upTo, x.upTo, false
	}
	from = x.after
	if i > 0 {
		from = x.entries[i-1].to
	}
	return from, x.entries[i].grown - 1, true
}

// hi returns hi(r), or a later revision, for r >= base.
func (x *index) hi(r int64) int64 {
	i := sort.Search(len(x.entries), func(i int) bool { return x.entries[i].lowest > r })
	if i == 0 {
		return x.after
	}
	return x.entries[i-1].to
}
