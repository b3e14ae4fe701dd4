package backup

import (
	"maps"
	"math"
	"slices"
	"time"
)

// horizon returns the position from which on the backup has recorded for keep, or
// the zero position if it has not recorded that long.
//
// It adds up the times between the segments, backwards from the newest, and leaves
// out the gaps, except while the run was catching up. So neither an outage nor a step of
// the wall clock ages a backup.
func horizon(all []*span, keep time.Duration) position {
	var counted position // newer spans cover what follows it
	for n, s := range slices.Backward(all) {
		newest, until := n == len(all)-1, s.last().time
		if keep > 0 {
			until = s.recordedUntil()
		}
		for i := len(s.segments) - 1; i >= s.bases[0].next-1; i-- {
			from, since := s.first(), time.Time{}
			if i >= s.bases[0].next {
				from, since = s.segments[i].position, s.segments[i].time
				if begun, ok := s.chain.gapBefore(s.segments[i]); ok {
					since = begun
				}
				if i > 0 {
					since = later(since, s.chain.catchingUpUntil(s.segments[i-1], s.segments[i]))
				}
			}
			if !newest {
				until = earlier(until, counted.time)
			}
			if newest || from.revision <= counted.revision {
				recorded := max(0, until.Sub(from.time))
				if keep <= recorded {
					return position{from.revision, until.Add(-keep)}
				}
				keep -= recorded
			}
			until = since
		}
		if newest || s.first().compare(counted) < 0 {
			counted = s.first()
		}
	}
	return position{}
}

// recordedUntil returns the last time that the segments of a span have recorded. A snapshot's time
// does not count, because it may follow a step of the clock that no segment has marked as a gap yet.
func (s *span) recordedUntil() time.Time {
	if s.tip() == nil {
		return s.first().time
	}
	return later(s.tip().time, s.current)
}

// catchingUpUntil returns until when a run was catching up after it wrote the segment f, which next
// follows. It returns the zero time unless both are late and have new revisions. Such a run is
// behind, but keeps filling its target, so its time must count towards retention. A pause that is
// longer than the upload of f can be was an outage, or a step of the clock.
func (ch *chain) catchingUpUntil(f, next *file) time.Time {
	for _, segment := range []*file{f, next} {
		if _, late := ch.gapBefore(segment); !late || segment.revision == segment.from {
			return time.Time{}
		}
	}
	return earlier(next.time, f.time.Add(putLimit(f.size)))
}

// expired returns the names of the files that no restore to the last keep of
// recorded time needs. If they are deleted in this order, the backup never seems to
// have a hole: heads, then snapshots, then segments, then the marks of their gaps.
//
// A state counts as the newest until a later snapshot exists. So an outage,
// however long, makes nothing expire that leads to the last good state.
func (c *Catalog) expired(keep time.Duration) []string {
	all := c.spans()
	edge := horizon(all, keep)
	isOld := func(b base) bool { return b.revision <= edge.revision && !b.time.After(edge.time) }
	superseded := func(last position) bool {
		return slices.ContainsFunc(all, func(s *span) bool {
			b, ok := s.lastBase(isOld)
			return ok && b.compare(last) > 0
		})
	}
	var heads, snapshots, segments, gaps []string
	for _, ch := range c.chains {
		// The chain keeps the segments from this revision on, and the snapshots
		// from this one on.
		revision, oldest := int64(math.MaxInt64), position{revision: math.MaxInt64}
		for _, s := range all {
			if s.chain != ch || superseded(s.last()) && !s.beforeCut(all) {
				continue
			}
			b, ok := s.lastBase(isOld)
			if !ok {
				b = s.bases[0]
			}
			revision = min(revision, b.from)
			if b.compare(oldest) < 0 {
				oldest = b.position
			}
		}
		if revision == math.MaxInt64 && !superseded(ch.last()) {
			continue // its first snapshot may be under way
		}
		for _, name := range slices.Sorted(maps.Keys(ch.heads)) {
			if f := parseFile(ch.name, ch.heads[name].Segment); f == nil || f.revision < revision {
				heads = append(heads, name)
			}
		}
		for _, f := range ch.files {
			switch {
			case f.kind == kindSnapshot && (f.from < revision || f.compare(oldest) < 0):
				snapshots = append(snapshots, f.name())
			case f.kind == kindSegment && f.revision < revision:
				segments = append(segments, f.name())
			}
		}
		for _, g := range ch.gaps {
			if g.segment.revision < revision {
				gaps = append(gaps, g.name())
			}
		}
	}
	return slices.Concat(c.leftovers, heads, snapshots, segments, gaps)
}

// before returns the names of all files of the chains that end before edge, in the same
// order as expired. A partial backup stops with its outage, and so never grows old by
// itself. It expires by the horizon of the main backup, unless it has the last
// state of both before a cut.
func (c *Catalog) before(edge position) []string {
	var heads, snapshots, segments, gaps []string
	both := c.spansWithMain()
	kept := slices.DeleteFunc(c.spans(), func(s *span) bool { return !s.beforeCut(both) })
	for _, ch := range c.chains {
		if ch.last().compare(edge) >= 0 || slices.ContainsFunc(kept, func(s *span) bool { return s.chain == ch }) {
			continue
		}
		heads = slices.AppendSeq(heads, maps.Keys(ch.heads))
		for _, f := range ch.files {
			if f.kind == kindSnapshot {
				snapshots = append(snapshots, f.name())
			} else {
				segments = append(segments, f.name())
			}
		}
		for _, g := range ch.gaps {
			gaps = append(gaps, g.name())
		}
	}
	return slices.Concat(c.leftovers, heads, snapshots, segments, gaps)
}

// last returns the highest revision and the latest time that a chain mentions.
func (ch *chain) last() (last position) {
	for _, f := range ch.files {
		last = position{max(last.revision, f.revision), later(last.time, f.time)}
	}
	for _, h := range ch.heads {
		last.time = later(last.time, h.Current)
	}
	return last
}
