package watch

import (
	"slices"

	"go.etcd.io/etcd/pkg/v3/adt"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// maxScanRanges is the number of ranges up to which a linear scan beats the
// interval tree, which allocates on each lookup.
const maxScanRanges = 16

// index finds the watchers of a key. Watchers of the same range share a bucket,
// so an event is matched once per range however many watch it. An index is not
// safe for concurrent use.
type index struct {
	points  map[string]*bucket
	tree    adt.IntervalTree // tree finds the buckets of x.ranges by key.
	ranges  []*bucket
	matched []*bucket // result of the current call of match
	watches int
}

// bucket holds the watchers of one range.
type bucket struct {
	key, end []byte // key and end are the range, like Key and RangeEnd in etcd's requests.
	place    int    // place is the bucket's position in index.ranges, or -1 for a single key.
	watchers []*watcher
	events   []*mergedlog.Event // events holds the events that index.match has found for this bucket.
}

func newIndex() *index {
	return &index{points: map[string]*bucket{}, tree: adt.NewIntervalTree()}
}

func (x *index) len() int { return x.watches }

// add inserts a watcher, which must not be in any index.
func (x *index) add(w *watcher) {
	g := x.bucket(w)
	w.bucket = g
	w.place = len(g.watchers)
	g.watchers = append(g.watchers, w)
	x.watches++
}

// bucket finds or creates the bucket of w's range.
func (x *index) bucket(w *watcher) *bucket {
	if len(w.end) == 0 {
		g := x.points[string(w.key)]
		if g == nil {
			g = &bucket{key: w.key, place: -1}
			x.points[string(w.key)] = g
		}
		return g
	}
	ivl := interval(w.key, w.end)
	if found := x.tree.Find(ivl); found != nil {
		return found.Val.(*bucket)
	}
	g := &bucket{key: w.key, end: w.end, place: len(x.ranges)}
	x.tree.Insert(ivl, g)
	x.ranges = append(x.ranges, g)
	return g
}

// remove removes a watcher. The last watcher of its bucket takes its place, so
// a backward loop over a bucket may remove the watcher that it visits.
func (x *index) remove(w *watcher) {
	g := w.bucket
	last := len(g.watchers) - 1
	g.watchers[w.place] = g.watchers[last]
	g.watchers[w.place].place = w.place
	g.watchers[last] = nil
	g.watchers = g.watchers[:last]
	w.bucket = nil
	x.watches--
	if last == 0 {
		x.drop(g)
	}
}

func (x *index) drop(g *bucket) {
	if g.place < 0 {
		delete(x.points, string(g.key))
		return
	}
	x.tree.Delete(interval(g.key, g.end))
	last := len(x.ranges) - 1
	x.ranges[g.place] = x.ranges[last]
	x.ranges[g.place].place = g.place
	x.ranges[last] = nil
	x.ranges = x.ranges[:last]
}

// match distributes events to the buckets that watch their keys, and returns
// the buckets that got any. The caller must call take on each before the next
// call of match.
func (x *index) match(evs []*mergedlog.Event) []*bucket {
	clear(x.matched)
	x.matched = x.matched[:0]
	for _, ev := range evs {
		key := ev.Kv.Key
		if keys := ev.Keys(); !keys.Single() {
			x.eachIn(keys, func(g *bucket) { x.hit(g, ev) })
			continue
		}
		if g := x.points[string(key)]; g != nil {
			x.hit(g, ev)
		}
		if len(x.ranges) > maxScanRanges {
			x.tree.Visit(adt.NewBytesAffinePoint(key), func(n *adt.IntervalValue) bool {
				x.hit(n.Val.(*bucket), ev)
				return true
			})
			continue
		}
		for _, g := range x.ranges {
			if g.contains(key) {
				x.hit(g, ev)
			}
		}
	}
	return x.matched
}

// wants reports whether any watcher watches an event.
func (x *index) wants(ev *mergedlog.Event) (yes bool) {
	keys := ev.Keys()
	switch {
	case !keys.Single():
		x.eachIn(keys, func(*bucket) { yes = true })
		return yes
	case x.points[string(keys.Key)] != nil:
		return true
	case len(x.ranges) > maxScanRanges:
		return x.tree.Intersects(adt.NewBytesAffinePoint(keys.Key))
	}
	return slices.ContainsFunc(x.ranges, func(g *bucket) bool { return g.contains(keys.Key) })
}

// eachIn calls f for each bucket that overlaps a range. It scans all buckets, which is acceptable
// because events rarely cover a range. Only an unread event can, such as a range delete whose keys
// the log does not know.
func (x *index) eachIn(keys keyspace.Range, f func(g *bucket)) {
	for _, g := range x.points {
		if keys.Contains(g.key) {
			f(g)
		}
	}
	for _, g := range x.ranges {
		if keys.Overlaps(keyspace.RangeOf(g.key, g.end)) {
			f(g)
		}
	}
}

func (x *index) hit(g *bucket, ev *mergedlog.Event) {
	if len(g.events) == 0 {
		x.matched = append(x.matched, g)
	}
	g.events = append(g.events, ev)
}

// take returns and clears the events that match found.
func (g *bucket) take() []*mergedlog.Event {
	evs := g.events
	g.events = nil
	return evs
}

// contains reports whether a key is in the bucket's range.
func (g *bucket) contains(key []byte) bool {
	return keyspace.RangeOf(g.key, g.end).Contains(key)
}

func interval(key, end []byte) adt.Interval {
	if keyspace.RangeOf(key, end).Unbounded() {
		end = nil
	}
	return adt.NewBytesAffineInterval(key, end)
}

// all returns all watchers.
func (x *index) all() []*watcher {
	ws := make([]*watcher, 0, x.watches)
	for _, g := range x.points {
		ws = append(ws, g.watchers...)
	}
	for _, g := range x.ranges {
		ws = append(ws, g.watchers...)
	}
	return ws
}
