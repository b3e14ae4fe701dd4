package mergedlog

import (
	"cmp"
	"math"
	"slices"
	"sort"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// SinceFor is like Since, but reads above W, where only some members are closed. It returns the
// given members' events with stamps from from up to the key range's closed revision (see
// ClosedFor), and the revision to continue from. The events may include keys outside the range.
// from must be above W.
func (l *Log) SinceFor(
	members []int, key, end []byte, from int64, maxEvents int,
) (evs []*Event, next int64, err error) {
	slot := l.slotOf(key, end)
	l.mu.RLock()
	defer l.mu.RUnlock()
	to := l.closedForLocked(members, slot)
	if from > to {
		return nil, from, l.err
	}
	// To limit the work, the loop lowers upTo to a stamp that still includes the first maxEvents
	// events.
	upTo := to
	for _, id := range members {
		m := l.members[id]
		lo, _, ok := m.index.bounds(from-1, m.Rev)
		if !ok || m.tail.lacksFrom(lo, from, to) {
			return nil, from, ErrEvicted
		}
		if maxEvents > 0 {
			upTo = m.tail.stampBound(lo, from, upTo, maxEvents)
		}
	}
	for _, id := range members {
		m := l.members[id]
		lo, _, _ := m.index.bounds(from-1, m.Rev)
		_, hi, _ := m.index.bounds(upTo, m.Rev)
		evs = append(evs, m.tail.stamped(lo, hi, from, upTo)...)
	}
	slices.SortStableFunc(evs, func(a, b *Event) int { return cmp.Compare(a.Rev, b.Rev) })
	next = to + 1
	if maxEvents > 0 && maxEvents < len(evs) {
		n := maxEvents
		cut := evs[maxEvents].Rev
		for n > 0 && evs[n-1].Rev == cut {
			n--
		}
		if n == 0 {
			n = sort.Search(len(evs), func(i int) bool { return evs[i].Rev > cut })
		}
		evs = evs[:n]
		next = evs[n-1].Rev + 1
	}
	return evs, next, EachStamp(evs, func([]*Event) error { return nil })
}

// Unchanged reports whether the log proves that no stamp in (from, to] has written in a key
// range on some members. It returns false unless to is closed for the range and the events
// above from are still in memory. An unread event counts as a write of every key that it may
// have written.
func (l *Log) Unchanged(members []int, key, end []byte, from, to int64) bool {
	return l.UnchangedWithin(members, key, end, from, to, math.MaxInt)
}

// UnchangedWithin is like Unchanged, but returns false if it would have to search more
// than maxEvents events of a member.
func (l *Log) UnchangedWithin(members []int, key, end []byte, from, to int64, maxEvents int) bool {
	slot := l.slotOf(key, end)
	keys := keyspace.RangeOf(key, end)
	l.mu.RLock()
	defer l.mu.RUnlock()
	if to > l.closedForLocked(members, slot) {
		return false
	}
	writes := func(e tailEvent) bool { return from < e.stamp && e.stamp <= to && keys.Overlaps(e.ev.Keys()) }
	for _, id := range members {
		m := l.members[id]
		lo, _, ok := m.index.bounds(from, m.Rev)
		inMemory := ok && from >= m.closing.began && !m.tail.lacksFrom(lo, from+1, to)
		events := m.tail.after(lo)
		if !inMemory || len(events) > maxEvents || slices.ContainsFunc(events, writes) {
			return false
		}
	}
	return true
}

// stampBound returns a stamp s <= to such that more than n events after member revision lo have
// stamps in [from, s]. It returns to if there is no such stamp.
func (t *tail) stampBound(lo, from, to int64, n int) int64 {
	highest := from
	for _, e := range t.after(lo) {
		if from <= e.stamp && e.stamp <= to {
			highest = max(highest, e.stamp)
			if n == 0 {
				return highest
			}
			n--
		}
	}
	return to
}

// stamped returns the events at member revisions (lo, hi] with stamps in [from, to].
func (t *tail) stamped(lo, hi, from, to int64) (evs []*Event) {
	for _, e := range t.after(lo) {
		if e.rev > hi {
			break
		}
		if from <= e.stamp && e.stamp <= to {
			evs = append(evs, e.ev)
		}
	}
	return evs
}

// after returns the events after member revision lo.
func (t *tail) after(lo int64) []tailEvent {
	all := t.events.all()
	return all[sort.Search(len(all), func(i int) bool { return all[i].rev > lo }):]
}

// lacksFrom reports whether an event after member revision lo, with a stamp in [from, to], may have
// been evicted.
func (t *tail) lacksFrom(lo, from, to int64) bool {
	inHole := t.hole.to > lo && t.hole.lowest <= to && t.hole.highest >= from
	return lo < t.droppedRev || inHole
}
