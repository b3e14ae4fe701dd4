package feed

import (
	"math"
	"slices"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// maxRangeWatchers is the number of ranges above which the stream watches
// everything.
const maxRangeWatchers = 1024

// interests holds the ranges that this process's clients watch.
type interests struct {
	list    []*interest
	byName  map[string]*interest // by Range.String
	ranged  []*interest          // those with more than one key
	keys    keyspace.Set         // union of all ranges; see overlap
	changed bool                 // keys is stale
}

type interest struct {
	keys  keyspace.Range
	users int           // at 0, the next progress notification removes it
	watch *scopeWatcher // nil if the leading watcher delivers everything
}

func newInterests() interests { return interests{byName: map[string]*interest{}} }

// overlap reports whether keys overlaps a watched range. It rebuilds the union
// lazily, because ranges can be added by the thousand.
func (is *interests) overlap(keys keyspace.Range) bool {
	if is.changed {
		ranges := make([]keyspace.Range, len(is.list))
		for n, i := range is.list {
			ranges[n] = i.keys
		}
		is.keys, is.changed = keyspace.SetOf(ranges...), false
	}
	return is.keys.Overlaps(keys)
}

// await reports whether a synced watcher that overlaps keys has yet to reach
// rev.
func (is *interests) await(keys keyspace.Range, rev int64) bool {
	if keys.Single() {
		if i := is.byName[keys.String()]; i != nil && i.awaits(rev) {
			return true
		}
		return slices.ContainsFunc(is.ranged, func(i *interest) bool {
			return i.awaits(rev) && i.keys.Contains(keys.Key)
		})
	}
	for _, i := range is.list {
		if i.awaits(rev) && i.keys.Overlaps(keys) {
			return true
		}
	}
	return false
}

func (i *interest) awaits(rev int64) bool {
	w := i.watch
	return w != nil && w.from > 0 && w.from <= rev && w.complete < rev
}

// firstUserKey is the lowest user key.
var firstUserKey = []byte{1}

// Want adds a reference to a watched range.
func (s *streamScope) Want(keys keyspace.Range) {
	if keys = keys.Above(firstUserKey); keys.Empty() {
		return
	}
	name := keys.String()
	i := s.interests.byName[name]
	if i == nil {
		i = &interest{keys: keys}
		s.interests.byName[name] = i
		s.interests.list = append(s.interests.list, i)
		if !keys.Single() {
			s.interests.ranged = append(s.interests.ranged, i)
		}
		s.interests.changed = true
	}
	i.users++
	if s.begun {
		s.reconsider()
		s.follow()
	}
}

// Leave undoes a Want. The range stays covered briefly, in case it is wanted
// again.
func (s *streamScope) Leave(keys keyspace.Range) {
	if i := s.interests.byName[keys.Above(firstUserKey).String()]; i != nil {
		i.users--
	}
}

// Covered reports whether the stream delivers all events of a wanted range, and
// after which member revision.
func (s *streamScope) Covered(keys keyspace.Range) (rev int64, ok bool) {
	if keys = keys.Above(firstUserKey); keys.Empty() {
		return 0, true
	}
	if !s.begun || s.leading.everything {
		return s.since, s.begun
	}
	if i := s.interests.byName[keys.String()]; i != nil && i.watch != nil && i.watch.from > 0 {
		return i.watch.from - 1, true
	}
	return 0, false
}

// target returns the next leading watcher if there is one, or else the current
// one.
func (s *streamScope) target() *scopeWatcher {
	if s.next != nil {
		return s.next
	}
	return s.leading
}

// follow opens the missing range watchers.
func (s *streamScope) follow() {
	if s.target().everything {
		return
	}
	s.ranged = true
	for _, i := range s.interests.list {
		if i.watch == nil {
			i.watch = s.open(i.keys, true)
		}
	}
}

// prefersAll reports whether the leading watcher should deliver everything.
func (s *streamScope) prefersAll() bool {
	if s.unreliable || len(s.interests.list) > maxRangeWatchers {
		return true
	}
	for _, i := range s.interests.ranged {
		if i.keys.Unbounded() && string(i.keys.Key) <= string(firstUserKey) {
			return true
		}
	}
	return false
}

// reconsider starts replacing the leading watcher if the other mode is now
// better.
func (s *streamScope) reconsider() {
	if all := s.prefersAll(); s.next == nil && all != s.leading.everything {
		s.next = s.openLeading(all)
		s.follow()
	}
}

// dropUnused removes the ranges that have no references.
func (s *streamScope) dropUnused() {
	n := len(s.interests.list)
	s.interests.list = slices.DeleteFunc(s.interests.list, func(i *interest) bool {
		if i.users > 0 {
			return false
		}
		s.close(i.watch)
		delete(s.interests.byName, i.keys.String())
		return true
	})
	if len(s.interests.list) < n {
		s.interests.ranged = slices.DeleteFunc(s.interests.ranged, func(i *interest) bool { return i.users <= 0 })
		s.interests.changed = true
		s.coverage.forget()
	}
	s.reconsider()
}

// closeRanges closes the range watchers once the leading watcher delivers
// everything.
func (s *streamScope) closeRanges() {
	for _, i := range s.interests.list {
		s.close(i.watch)
		i.watch = nil
	}
	s.ranged = false
	s.coverage.forget()
}

// coverage caches the keys that the range watchers cover.
type coverage struct {
	known bool
	keys  keyspace.Set
	from  int64 // first revision at which all of them are covered
}

func (w *coverage) forget() { w.known = false }

// coverageAt returns the keys for which a scoped revision has all events.
func (s *streamScope) coverageAt(rev int64) keyspace.Set {
	if w := &s.coverage; !w.known {
		*w = coverage{known: true, keys: s.coveredAt(math.MaxInt64)}
		for _, i := range s.interests.list {
			if i.watch != nil {
				w.from = max(w.from, i.watch.from)
			}
		}
	}
	if rev >= s.coverage.from {
		return s.coverage.keys
	}
	return s.coveredAt(rev)
}

func (s *streamScope) coveredAt(rev int64) keyspace.Set {
	var ranges []keyspace.Range
	for _, i := range s.interests.list {
		if w := i.watch; w != nil && w.from > 0 && w.from <= rev {
			ranges = append(ranges, i.keys)
		}
	}
	return keyspace.SetOf(ranges...)
}
