package feed

import (
	"math"
	"slices"
	"sync"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Cuts lists the past periods in which some member cannot be read, because the member's
// history has been cut since: the topology allows reads of that member only from a later
// revision on. The zero value has no periods. It is safe for concurrent use.
type Cuts []cutPeriod

// cutPeriod is a past period, with the revisions [first, last], in which at least one member
// cannot be read.
type cutPeriod struct {
	first, last int64
	// since holds, by member index, the revision at which the member's history was cut, or 0 if the
	// member can be read.
	since []int64
	// ring returns the period's ring. It builds the ring on first use, because requests wait while
	// a new engine opens.
	ring func() (*keyspace.Ring, error)
}

// CutsOf returns the past periods of t in which some member can no longer be read. ringOf builds a
// period's ring, and is called only when that ring is first needed.
func CutsOf(t format.TopologyRecord, ringOf func(format.Layout) (*keyspace.Ring, error)) (cuts Cuts) {
	for _, p := range t.State().Past {
		names := p.Layout.Names()
		since := make([]int64, len(names))
		for i, name := range names {
			if t.CutOff(p, name) {
				since[i] = t.Since(name)
			}
		}
		if slices.ContainsFunc(since, func(rev int64) bool { return rev > 0 }) {
			ring := sync.OnceValues(func() (*keyspace.Ring, error) { return ringOf(p.Layout) })
			cuts = append(cuts, cutPeriod{p.First, p.Last, since, ring})
		}
	}
	return cuts
}

// latest returns the revision of the latest cut that hides some of the keys at a revision in
// [from, to], or 0 if there is none. A cut hides the keys that its member may have held.
func (c Cuts) latest(keys keyspace.Range, from, to int64) (since int64) {
	for _, p := range c {
		if p.last < from || p.first > to {
			continue
		}
		ring, err := p.ring()
		if err != nil { // Without the ring, the keys' members are unknown, so assume the latest cut of the period.
			since = max(since, slices.Max(p.since))
			continue
		}
		for _, m := range ring.MembersOf(keys.Key, keys.End) {
			since = max(since, p.since[m])
		}
	}
	return since
}

// IsCut reports whether a range cannot be read at rev, because a member that may have held its keys
// has had its history cut since, by a repair or a replacement.
func (f *Feed) IsCut(keys keyspace.Range, rev int64) bool {
	return f.cfg.Cuts.latest(keys, rev, rev) > 0
}

// CutAbove returns 0 if a watch of the range can start at revision from without needing a member's
// history that has been cut (see IsCut). Otherwise it returns the first later revision at which the
// watch can start.
func (f *Feed) CutAbove(keys keyspace.Range, from int64) int64 {
	return f.cfg.Cuts.latest(keys, from, math.MaxInt64)
}
