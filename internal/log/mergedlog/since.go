package mergedlog

import (
	"cmp"
	"slices"
	"sort"
)

// SinceFor is Since for a range of keys that lies on some members, beyond W: it returns what these members have with stamps >= from, up to where
// the range is closed, and where to go on. from has to be above W.
func (l *Log) SinceFor(members []int, key, end []byte, from int64, maxEvents int) (evs []*Event, next int64, err error) {
	slot := l.slotOf(key, end)
	l.mu.RLock()
	defer l.mu.RUnlock()
	to := l.closedForLocked(members, slot)
	if from > to {
		return nil, from, l.err
	}
	upTo := to // all that can be among maxEvents
	for _, id := range members {
		m := l.members[id]
		lo, _, ok := m.index.bounds(from-1, m.Rev)
		if !ok || m.tail.lacksFrom(lo, from, to) {
			return nil, from, ErrEvicted
		}
		if maxEvents > 0 {
			upTo = m.tail.enough(lo, from, upTo, maxEvents)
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
		n, cut := maxEvents, evs[maxEvents].Rev
		for n > 0 && evs[n-1].Rev == cut {
			n--
		}
		if n == 0 {
			n = sort.Search(len(evs), func(i int) bool { return evs[i].Rev > cut })
		}
		evs, next = evs[:n], evs[n-1].Rev+1
	}
	return evs, next, EachStamp(evs, func([]*Event) error { return nil })
}

// enough returns a stamp, to at most, up to which there are more than n events behind the member revision lo with stamps from from on; to if there
// are not so many.
func (t *tail) enough(lo, from, to int64, n int) int64 {
	highest := from
	for _, e := range t.behind(lo) {
		if from <= e.stamp && e.stamp <= to {
			if highest = max(highest, e.stamp); n == 0 {
				return highest
			}
			n--
		}
	}
	return to
}

// stamped returns the events in (lo, hi] with stamps in [from, to].
func (t *tail) stamped(lo, hi, from, to int64) (evs []*Event) {
	for _, e := range t.behind(lo) {
		if e.rev > hi {
			break
		}
		if from <= e.stamp && e.stamp <= to {
			evs = append(evs, e.ev)
		}
	}
	return evs
}

// behind returns the events behind a member revision.
func (t *tail) behind(lo int64) []tailEvent {
	all := t.events.all()
	return all[sort.Search(len(all), func(i int) bool { return all[i].rev > lo }):]
}

// lacksFrom reports whether an event may be missing that is behind lo with a stamp in [from, to].
func (t *tail) lacksFrom(lo, from, to int64) bool {
	return lo < t.gone || t.hole.to > lo && t.hole.lowest <= to && t.hole.highest >= from
}
