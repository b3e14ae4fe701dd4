package feed

import (
	"math"
	"slices"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// mostWatches is how many ranges are followed one by one at most.
const mostWatches = 1024

// interests are the ranges that somebody watches.
type interests struct {
	list    []*interest
	byName  map[string]*interest // by their ranges
	ranged  []*interest          // those of more than one key
	keys    keyspace.Set         // of all; see overlap
	changed bool                 // since keys was made
}

type interest struct {
	keys  keyspace.Range
	users int           // 0: it is given up with the next progress
	watch *scopeWatcher // nil: the leading watcher brings everything
}

func newInterests() interests { return interests{byName: map[string]*interest{}} }

// overlap reports whether somebody watches a key that is in a range. The set of all is made when it is needed: interests may come by the thousands.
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

// await reports whether the watcher of a range is to bring what was written at a revision in keys, and has not come so far.
func (is *interests) await(keys keyspace.Range, rev int64) bool {
	if keys.Single() {
		if i := is.byName[keys.String()]; i != nil && i.awaits(rev) {
			return true
		}
		return slices.ContainsFunc(is.ranged, func(i *interest) bool { return i.awaits(rev) && i.keys.Contains(keys.Key) })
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

// firstUserKey is the lowest one.
var firstUserKey = []byte{1}

// Want says that somebody watches a range of keys, once more.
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

// Leave takes back a Want. The range stays covered for a moment: it may be wanted again.
func (s *streamScope) Leave(keys keyspace.Range) {
	if i := s.interests.byName[keys.Above(firstUserKey).String()]; i != nil {
		i.users--
	}
}

// Covered reports whether all that is written in a range of keys that somebody wants is there, from the revision behind rev on.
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

// target is the leading watcher, or that which takes its place.
func (s *streamScope) target() *scopeWatcher {
	if s.next != nil {
		return s.next
	}
	return s.leading
}

// follow opens the watchers of ranges that lack them.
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

// reconsider changes what leads, if that is better now.
func (s *streamScope) reconsider() {
	if all := s.prefersAll(); s.next == nil && all != s.leading.everything {
		s.next = s.openLeading(all)
		s.follow()
	}
}

// tidy gives up the ranges that nobody watches any more.
func (s *streamScope) tidy() {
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
		s.whole.forget()
	}
	s.reconsider()
}

// closeRanges ends the watchers of ranges, where the leading one brings everything.
func (s *streamScope) closeRanges() {
	for _, i := range s.interests.list {
		s.close(i.watch)
		i.watch = nil
	}
	s.ranged = false
	s.whole.forget()
}

// whole is the keys that the ranges' watchers cover.
type whole struct {
	known bool
	keys  keyspace.Set
	from  int64 // all of them, from this revision on
}

func (w *whole) forget() { w.known = false }

// wholeAt returns the keys of which a revision that was brought in part has everything.
func (s *streamScope) wholeAt(rev int64) keyspace.Set {
	if w := &s.whole; !w.known {
		*w = whole{known: true, keys: s.coveredAt(math.MaxInt64)}
		for _, i := range s.interests.list {
			if i.watch != nil {
				w.from = max(w.from, i.watch.from)
			}
		}
	}
	if rev >= s.whole.from {
		return s.whole.keys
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
