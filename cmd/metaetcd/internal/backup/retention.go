package backup

import (
	"maps"
	"math"
	"slices"
	"time"
)

// expired returns the names of the files that no restore to horizon or later
// needs. If they are deleted in this order, the backup never seems to have a
// hole: heads, then snapshots, then segments.
//
// A state counts as the newest until a later snapshot exists. So an outage,
// however long, makes nothing expire that leads to the last good state.
func (c *Catalog) expired(horizon time.Time) []string {
	all := c.spans()
	superseded := func(last position) bool {
		return slices.ContainsFunc(all, func(s *span) bool {
			b := s.baseFor(Point{Time: horizon})
			return !b.time.After(horizon) && b.time.After(last.time) && b.revision >= last.revision
		})
	}
	var heads, snapshots, segments []string
	for _, ch := range c.chains {
		// The chain keeps the segments from this revision on, and the snapshots
		// from this time on.
		revision, since := int64(math.MaxInt64), horizon
		for _, s := range all {
			if s.chain == ch && (!superseded(s.last()) || s.beforeCut(all)) {
				b := s.baseFor(Point{Time: horizon})
				if revision = min(revision, b.from); b.time.Before(since) {
					since = b.time
				}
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
			case f.kind == kindSnapshot && (f.from < revision || f.time.Before(since)):
				snapshots = append(snapshots, f.name())
			case f.kind == kindSegment && f.revision < revision:
				segments = append(segments, f.name())
			}
		}
	}
	return slices.Concat(c.abandoned, heads, snapshots, segments)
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
