package feed

import (
	"bytes"
	"slices"
	"sort"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	// maxPlannedRanges limits how many ranges a rangePlan watches. The member visits each watcher
	// for every progress request, and a resumed stream waits until all watchers have caught up.
	maxPlannedRanges = 1024
	// plannedPerCredit limits how often a plan is recomputed to drop the ranges that are no longer
	// wanted, which takes time in proportion to the wanted ranges. A new plan requires one credit
	// (see rangePlan.credit) for every plannedPerCredit wanted ranges. Each range that stops being
	// wanted earns a credit, and so does each progress notification after that.
	plannedPerCredit = 64
)

// rangePlan chooses the key ranges for which a stream has watchers (the followed ranges), so that
// they include all ranges that the process's readers have asked for (the wanted ranges). It does
// not open or close watchers.
//
// A plan is the union of the wanted ranges. If the union has too many ranges, the plan joins the
// closest ranges, and the stream also receives the keys between them. A wanted range that the plan
// does not include gets its own watcher until the next plan. The next plan is made when more than
// maxPlanned/2 ranges have been added, or some time after a range has stopped being wanted. The
// followed ranges that a new plan does not use are retired: they stay only until the new plan's
// watchers are synced. Similar sets of wanted ranges give similar plans, so a change opens few
// watchers.
type rangePlan struct {
	deletesOnly bool
	maxPlanned  int

	wanted map[string]*wantedRange // by Range.String
	// credit delays the next plan; see plannedPerCredit. It is 0 unless a range has stopped being
	// wanted since the last call of planWanted.
	credit int

	planned []*followedRange // planned holds the ranges of the current plan, which are ascending and disjoint.
	added   int              // added counts the ranges that have been followed since the plan was made.

	list    []*followedRange          // list holds all followed ranges: the planned, the added and the retired ones.
	byName  map[string]*followedRange // by Range.String
	ranged  []*followedRange          // ranged holds the entries of p.list that are not single keys.
	keys    keyspace.Set              // keys is the union of the ranges in p.list. The method overlap rebuilds it.
	changed bool                      // changed is set when p.keys must be rebuilt.
}

type wantedRange struct {
	keys  keyspace.Range
	users int
}

// followedRange is a range that needs a watcher, unless the leading watcher delivers everything.
type followedRange struct {
	keys        keyspace.Range
	deletesOnly bool
	// retired is set if the current plan does not use this range. The range is then kept only until
	// the watchers of the plan's ranges are synced.
	retired bool
	watch   *scopeWatcher // watch is the range's watcher, or nil if none is open.
}

func newRangePlan(deletesOnly bool) *rangePlan {
	return &rangePlan{
		deletesOnly: deletesOnly,
		maxPlanned:  maxPlannedRanges,
		wanted:      map[string]*wantedRange{},
		byName:      map[string]*followedRange{},
	}
}

// want counts one more user of a wanted range, and follows the range unless a followed range
// already includes it. It reports whether that has caused a new plan.
func (p *rangePlan) want(keys keyspace.Range) (replanned bool) {
	name := keys.String()
	if p.wanted[name] == nil {
		p.wanted[name] = &wantedRange{keys: keys}
	}
	p.wanted[name].users++
	if p.serving(keys) != nil {
		return false
	}
	p.keep(keys)
	p.added++
	if p.added <= p.maxPlanned/2 {
		return false
	}
	// Make the new plan from the followed ranges, whose number is limited, instead of the wanted
	// ranges, of which there may be many more.
	var ranges []keyspace.Range
	for _, r := range p.list {
		if !r.retired {
			ranges = append(ranges, r.keys)
		}
	}
	p.plan(ranges)
	return true
}

// leave undoes one call of want. The range remains followed until a later plan drops it.
func (p *rangePlan) leave(keys keyspace.Range) {
	name := keys.String()
	w := p.wanted[name]
	if w == nil {
		return
	}
	w.users--
	if w.users == 0 {
		delete(p.wanted, name)
		p.credit++
	}
}

// serving returns a followed range that includes the wanted range keys and is not retired,
// or nil.
func (p *rangePlan) serving(keys keyspace.Range) *followedRange {
	n := sort.Search(len(p.planned), func(n int) bool { return bytes.Compare(p.planned[n].keys.Key, keys.Key) > 0 })
	if n > 0 && p.planned[n-1].keys.Includes(keys) {
		return p.planned[n-1]
	}
	if r := p.byName[keys.String()]; r != nil && !r.retired {
		return r
	}
	return nil
}

// keep adds a range to the followed ranges. If the range is there but retired, keep clears
// that flag.
func (p *rangePlan) keep(keys keyspace.Range) *followedRange {
	name := keys.String()
	r := p.byName[name]
	if r == nil {
		r = &followedRange{keys: keys, deletesOnly: p.deletesOnly}
		p.byName[name] = r
		p.list = append(p.list, r)
		if !keys.Single() {
			p.ranged = append(p.ranged, r)
		}
		p.changed = true
	}
	r.retired = false
	return r
}

// plan makes a new plan from the union of the given ranges, joined into at most p.maxPlanned
// ranges. It retires all other followed ranges.
func (p *rangePlan) plan(ranges []keyspace.Range) {
	for _, r := range p.list {
		r.retired = true
	}
	p.planned = nil
	p.added = 0
	for _, keys := range keyspace.SetOf(ranges...).Coarsen(p.maxPlanned).Ranges() {
		p.planned = append(p.planned, p.keep(keys))
	}
}

// planWanted makes a new plan from the ranges that are currently wanted, which drops those that are
// no longer wanted.
func (p *rangePlan) planWanted() {
	ranges := make([]keyspace.Range, 0, len(p.wanted))
	for _, w := range p.wanted {
		ranges = append(ranges, w.keys)
	}
	p.plan(ranges)
	p.credit = 0
}

// tick counts a progress notification, and calls planWanted once there is enough credit. It
// does not replan while retired ranges of an earlier plan remain.
func (p *rangePlan) tick() {
	if p.credit == 0 {
		return
	}
	p.credit++
	isRetired := func(r *followedRange) bool { return r.retired }
	if p.credit*plannedPerCredit >= len(p.wanted) && !slices.ContainsFunc(p.list, isRetired) {
		p.planWanted()
	}
}

// dropRetired removes and returns the retired ranges whose watchers can be closed. That is all of
// them once the current plan's watchers are synced from rev on, and otherwise those whose own
// watchers are not synced.
func (p *rangePlan) dropRetired(rev int64) (dropped []*followedRange) {
	replaced := !slices.ContainsFunc(p.planned, func(r *followedRange) bool { return !r.covers(rev) })
	unneeded := func(r *followedRange) bool { return r.retired && (replaced || !r.covers(anyRevision)) }
	for _, r := range p.list {
		if unneeded(r) {
			delete(p.byName, r.keys.String())
			dropped = append(dropped, r)
		}
	}
	if len(dropped) > 0 {
		p.list = slices.DeleteFunc(p.list, unneeded)
		p.ranged = slices.DeleteFunc(p.ranged, unneeded)
		p.changed = true
	}
	return dropped
}

// overlap reports whether keys overlaps a followed range. It rebuilds the union
// lazily, because ranges can be added by the thousand.
func (p *rangePlan) overlap(keys keyspace.Range) bool {
	if p.changed {
		ranges := make([]keyspace.Range, len(p.list))
		for n, r := range p.list {
			ranges[n] = r.keys
		}
		p.keys = keyspace.SetOf(ranges...)
		p.changed = false
	}
	return p.keys.Overlaps(keys)
}

// await reports whether a synced watcher that overlaps keys has yet to reach rev.
func (p *rangePlan) await(keys keyspace.Range, rev int64) bool {
	awaits := func(r *followedRange) bool { return r.covers(rev) && r.watch.complete < rev && r.keys.Overlaps(keys) }
	if !keys.Single() {
		return slices.ContainsFunc(p.list, awaits)
	}
	if r := p.byName[keys.String()]; r != nil && awaits(r) {
		return true
	}
	return slices.ContainsFunc(p.ranged, awaits)
}

// coveredAt returns the followed ranges whose watchers are synced from member revision rev on.
func (p *rangePlan) coveredAt(rev int64) (ranges []keyspace.Range) {
	for _, r := range p.list {
		if r.covers(rev) {
			ranges = append(ranges, r.keys)
		}
	}
	return ranges
}

// covers reports whether the range's watcher is synced from rev on.
func (r *followedRange) covers(rev int64) bool {
	return r.watch != nil && r.watch.from > 0 && r.watch.from <= rev
}
