package backup

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd/internal/format"
)

// span is a stretch of history in which every revision can be restored.
type span struct {
	chain    *chain
	bases    []base    // at least one, sorted by position
	segments []*file   // each is the parent of the next
	current  time.Time // by which its end had every acknowledged write, if known
}

// base is a snapshot in a span.
type base struct {
	*file
	next int // the index of the segment that follows it
}

// first returns the oldest state.
func (s *span) first() position { return s.bases[0].position }

// end returns the position of the newest file.
func (s *span) end() position {
	end := s.newestBase().position
	if tip := s.tip(); tip != nil {
		if tip.revision > end.revision {
			return tip.position
		}
		end.time = later(end.time, tip.time)
	}
	return end
}

// last returns the newest state, with the last time that the span has recorded. The
// state may have been incomplete by then; see completeBy.
func (s *span) last() position {
	end := s.end()
	return position{end.revision, later(end.time, s.current)}
}

// tip returns the last segment, or nil.
func (s *span) tip() *file {
	if len(s.segments) == 0 {
		return nil
	}
	return s.segments[len(s.segments)-1]
}

// newestBase returns the last snapshot.
func (s *span) newestBase() base { return s.bases[len(s.bases)-1] }

// lastBase returns the last snapshot that fits.
func (s *span) lastBase(fits func(base) bool) (_ base, ok bool) {
	for _, b := range slices.Backward(s.bases) {
		if fits(b) {
			return b, true
		}
	}
	return base{}, false
}

// completeBy returns a time by which the span's end had every acknowledged write,
// give or take the lag of a run that keeps up. The time of the last segment can be much
// later: a run whose watch stands still goes on recording the changes of leases.
func (s *span) completeBy() time.Time {
	if s.tip() == nil {
		return s.newestBase().time
	}
	if since, ok := s.chain.gapBefore(s.tip()); ok {
		return later(since, s.current)
	}
	return later(s.tip().time, s.current)
}

// shownEnd returns the newest state, with the time that users are told it is of.
func (s *span) shownEnd() position {
	return position{s.end().revision, later(s.completeBy(), s.newestBase().time)}
}

// unmarkedGap is the least pause between two runs of release 0.4 that counts as a
// gap.
const unmarkedGap = 10 * time.Second

// gapBefore returns since when the backup had been behind when a segment was
// written. The writes of that gap were received late, so their times are unknown.
func (ch *chain) gapBefore(f *file) (since time.Time, ok bool) {
	parent := ch.confirmed[f.parent]
	if mark, marked := ch.gaps[f.sum]; marked {
		since = later(mark.since, parent.current) // another run may have kept up
		return since, since.Before(f.time)
	}
	return parent.current, parent.unmarked && f.revision > f.from && f.time.Sub(parent.current) > unmarkedGap
}

// Gap is a time in which a run was stopped or behind, or that its clock skipped.
// Every revision of a gap can be restored, but the backup cannot tell its time.
type Gap struct {
	FromRevision int64     `json:"fromRevision"` // the last before the gap
	ToRevision   int64     `json:"toRevision"`
	FromTime     time.Time `json:"fromTime"`
	ToTime       time.Time `json:"toTime"`
}

// gaps returns the gaps of a span, in order.
func (s *span) gaps() (all []Gap) {
	for _, f := range s.segments[s.bases[0].next:] {
		since, ok := s.chain.gapBefore(f)
		if n := len(all); n > 0 {
			last := &all[n-1]
			continues := ok && !since.After(last.ToTime) && !since.Before(last.FromTime)
			cameBack := f.time.Before(last.ToTime) && f.time.After(last.FromTime) // the clock had jumped ahead
			if continues || cameBack {
				last.ToRevision, last.ToTime = f.revision, f.time
				continue
			}
		}
		if ok {
			all = append(all, Gap{f.from, f.revision, since, f.time})
		}
	}
	return all
}

// spans returns all spans, with the newest end last. The spans of two runs overlap.
func (c *Catalog) spans() (all []*span) {
	for _, ch := range c.chains {
		all = append(all, ch.spans()...)
	}
	slices.SortStableFunc(all, func(a, b *span) int { return a.end().compare(b.end()) })
	return all
}

func (ch *chain) spans() (all []*span) {
	var snapshots []*file
	followed, baseAfter := map[checksum]bool{}, map[checksum]bool{} // of segments
	for _, f := range ch.files {
		switch {
		case ch.flaws[f] != nil:
		case f.kind == kindSnapshot:
			snapshots, baseAfter[f.parent] = append(snapshots, f), true
		default:
			followed[f.parent] = true
		}
	}
	used := map[*file]bool{}
	for _, leaf := range ch.files {
		if !ch.isIntactSegment(leaf) || followed[leaf.sum] {
			continue
		}
		s := &span{chain: ch, segments: ch.pathTo(leaf), current: ch.confirmed[leaf.sum].current}
		next := map[checksum]int{s.segments[0].parent: 0}
		for i, f := range s.segments {
			if baseAfter[f.sum] {
				next[f.sum] = i + 1
			}
		}
		for _, f := range snapshots {
			if i, ok := next[f.parent]; ok && f.revision <= leaf.revision {
				s.bases, used[f] = append(s.bases, base{f, i}), true
			}
		}
		if len(s.bases) > 0 {
			all = append(all, s)
		}
	}
	for _, f := range snapshots {
		if !used[f] { // the segments have not reached it
			all = append(all, &span{chain: ch, bases: []base{{file: f}}})
		}
	}
	return all
}

func (ch *chain) isIntactSegment(f *file) bool {
	return f != nil && f.kind == kindSegment && ch.flaws[f] == nil
}

// pathTo returns the intact segments that lead to last, and last if it is intact.
func (ch *chain) pathTo(last *file) (path []*file) {
	// Renamed files could form a cycle.
	for f := last; ch.isIntactSegment(f) && len(path) < len(ch.files); f = ch.bySum[f.parent] {
		path = append(path, f)
	}
	slices.Reverse(path)
	return path
}

// cutJump is a distance between two revisions that shows a cut between them: a
// member was replaced or repaired. A lost member may have used some of the
// revisions that a cut leaves out.
const cutJump = format.CutGap / 2

// beforeCut reports whether s, which is one of all, has the last state before a
// cut. The keys of a lost member may exist nowhere else.
func (s *span) beforeCut(all []*span) (cut bool) {
	for _, other := range all {
		if other.end().revision > s.end().revision {
			if other.first().revision-s.end().revision < cutJump {
				return false
			}
			cut = true
		}
	}
	return cut
}

// lacks returns the error for a point that none of all spans has.
func (c *Catalog) lacks(all []*span, p Point) error {
	var before position // the last state before p
	for _, s := range all {
		if p.includes(s.end()) {
			before = s.end()
		}
	}
	for _, ch := range slices.Backward(c.chains) {
		if len(ch.flaws) > 0 && p.within(ch.files[0].position, ch.files[len(ch.files)-1].position) {
			return c.flawAfter(ch, before)
		}
	}
	if len(all) == 0 {
		_, err := c.newest(all)
		return err
	}
	var has []string
	for _, s := range all[max(0, len(all)-3):] {
		has = append(has, fmt.Sprintf("revisions %d to %d (%s to %s)",
			s.first().revision, s.last().revision, ShowTime(s.first().time), ShowTime(s.shownEnd().time)))
	}
	return fmt.Errorf("%s does not have %s; it has %s; see `metaetcd backup list`%s",
		c.store, p, strings.Join(has, " and "), c.partialHint(p))
}

// newest returns the span with the newest state. It fails if the backup has had
// a newer one.
func (c *Catalog) newest(all []*span) (*span, error) {
	var end position
	if len(all) > 0 {
		end = all[len(all)-1].end()
	}
	for _, ch := range slices.Backward(c.chains) {
		lost := func(f *file) bool { return f.compare(end) > 0 || f.compare(end) == 0 && ch.flaws[f] != nil }
		if len(ch.flaws) > 0 && slices.ContainsFunc(ch.files, lost) {
			return nil, c.flawAfter(ch, end)
		}
	}
	switch {
	case len(c.chains) == 0:
		return nil, fmt.Errorf("no backup in %q yet; `metaetcd backup run` creates one", c.store)
	case len(all) == 0:
		return nil, fmt.Errorf("the backup in %s has no snapshot yet%s", c.store, c.partialHint(Point{}))
	}
	return all[len(all)-1], nil
}

// flawAfter describes the flaw that keeps a chain from continuing after good.
func (c *Catalog) flawAfter(ch *chain, good position) error {
	flawed := ch.flawed()
	i := slices.IndexFunc(flawed, func(f *file) bool { return f.revision >= good.revision })
	if i < 0 {
		i = len(flawed) - 1
	}
	return errors.New(c.describeFlaw(ch, flawed[i]))
}

// describeFlaw names a file, its flaw, and how far a restore gets without it.
func (c *Catalog) describeFlaw(ch *chain, f *file) string {
	good := "no earlier revision can be restored"
	for _, s := range c.spans() {
		if s.first().revision <= f.from {
			good = fmt.Sprintf("the last good revision is %d", s.end().revision)
		}
	}
	return fmt.Sprintf("the %s %s/%s %s; %s", f.kind, c.store, f.name(), ch.flaws[f], good)
}
