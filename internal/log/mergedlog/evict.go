package mergedlog

import (
	"cmp"
	"slices"
)

// run is the consecutive stamps in [from, to].
type run struct{ from, to int64 }

// runs is a set of stamps, stored as ascending runs that are not adjacent.
type runs []run

func (rs *runs) add(stamp int64) {
	all := *rs
	i, found := slices.BinarySearchFunc(all, stamp, func(r run, stamp int64) int {
		switch {
		case r.to < stamp-1:
			return -1
		case r.from > stamp+1:
			return 1
		}
		return 0
	})
	if !found {
		*rs = slices.Insert(all, i, run{stamp, stamp})
		return
	}
	// all[i] is the first run that contains the stamp or is adjacent to it. Extend that run, and
	// merge it with the next run if they now touch.
	r := &all[i]
	r.from, r.to = min(r.from, stamp), max(r.to, stamp)
	if i+1 < len(all) && all[i+1].from <= r.to+1 {
		r.to = all[i+1].to
		*rs = slices.Delete(all, i+1, i+2)
	}
}

// has reports whether the set contains stamp.
func (rs runs) has(stamp int64) bool {
	i, found := slices.BinarySearchFunc(rs, stamp, func(r run, stamp int64) int { return cmp.Compare(r.from, stamp) })
	return found || (i > 0 && rs[i-1].to >= stamp)
}

// endOf returns the end of the run that contains stamp, or 0.
func (rs runs) endOf(stamp int64) int64 {
	i, _ := slices.BinarySearchFunc(rs, stamp, func(r run, stamp int64) int { return cmp.Compare(r.to, stamp) })
	if i == len(rs) || rs[i].from > stamp {
		return 0
	}
	return rs[i].to
}

// drop removes the stamps up to c.
func (rs *runs) drop(c int64) {
	for rs.lowest() <= c {
		if r := &(*rs)[0]; r.to > c {
			r.from = c + 1
			return
		}
		*rs = (*rs)[1:]
	}
}

// lowest returns the lowest stamp, or forever if the set is empty.
func (rs runs) lowest() int64 {
	if len(rs) == 0 {
		return forever
	}
	return rs[0].from
}

// stamps returns the size of the set.
func (rs runs) stamps() (n int) {
	for _, r := range rs {
		n += int(r.to - r.from + 1)
	}
	return n
}

// evictDivisor sets how much an eviction frees: it continues until 1/evictDivisor of the memory
// limit is unused. That keeps evictions rare, which matters because each scans all events above W.
const evictDivisor = 8

// evict drops the events of the lowest stamps if the window exceeds maxBytes,
// and reports whether it did.
func (w *window) evict(maxBytes int64) bool {
	if w.bytes <= maxBytes {
		return false
	}
	for w.bytes > maxBytes-maxBytes/evictDivisor {
		stamp := w.heap[0].stamp
		w.pop()
		w.evicted.add(stamp)
	}
	return true
}

// boundLocked enforces the memory limits for events above W and for events
// retained for watchers. The stamps and index entries of evicted events are
// kept, so W advances as usual and snapshots keep their bases.
func (l *Log) boundLocked() {
	if l.memory.bytes > l.memory.max {
		l.evictLocked(false)
	}
	if !l.window.evict((hardLimitFactor - 1) * l.memory.max) {
		return
	}
	for _, m := range l.members {
		m.tail.evict(l.window.evicted)
	}
}
