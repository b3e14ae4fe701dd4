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
	end := s.bases[len(s.bases)-1].position
	if tip := s.tip(); tip != nil {
		end = position{tip.revision, later(end.time, tip.time)}
	}
	return end
}

// last returns the newest state, with the last time at which it is known to have
// been the newest.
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

// baseFor returns the last snapshot that is not after p, or else the first.
func (s *span) baseFor(p Point) base {
	for _, b := range slices.Backward(s.bases) {
		if p.includes(b.position) {
			return b
		}
	}
	return s.bases[0]
}

// spans returns all spans, with the newest end last. Those of two runs overlap.
func (c *Catalog) spans() (all []*span) {
	for _, ch := range c.chains {
		all = append(all, ch.spans()...)
	}
	slices.SortStableFunc(all, func(a, b *span) int { return a.end().compare(b.end()) })
	return all
}

func (ch *chain) spans() (all []*span) {
	var leaves, snapshots []*file
	segments, parents := map[string]*file{}, map[string]bool{}
	for _, f := range ch.files {
		switch {
		case ch.flaws[f] != nil:
		case f.kind == kindSnapshot:
			snapshots = append(snapshots, f)
		default:
			leaves, segments[f.sum], parents[f.parent] = append(leaves, f), f, true
		}
	}
	used := map[*file]bool{}
	for _, leaf := range slices.DeleteFunc(leaves, func(f *file) bool { return parents[f.sum] }) {
		s := &span{chain: ch}
		// Renamed files could form a cycle.
		for f := leaf; f != nil && len(s.segments) < len(ch.files); f = segments[f.parent] {
			s.segments = append(s.segments, f)
		}
		slices.Reverse(s.segments)
		next := map[string]int{s.segments[0].parent: 0}
		for i, f := range s.segments {
			next[f.sum] = i + 1
		}
		for _, f := range snapshots {
			if i, ok := next[f.parent]; ok && f.revision <= leaf.revision {
				s.bases, used[f] = append(s.bases, base{f, i}), true
			}
		}
		for _, h := range ch.heads {
			if h.Segment == leaf.base() {
				s.current = later(s.current, h.Current)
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

// find returns a span that has p.
func (c *Catalog) find(p Point) (*span, error) {
	all := c.spans()
	if p.IsZero() {
		return c.newest(all)
	}
	for _, s := range slices.Backward(all) {
		if p.within(s.first(), s.last()) {
			return s, nil
		}
	}
	var before position // the last state before p
	for _, s := range all {
		if p.includes(s.end()) {
			before = s.end()
		}
	}
	for _, ch := range slices.Backward(c.chains) {
		if len(ch.flaws) > 0 && p.within(ch.files[0].position, ch.files[len(ch.files)-1].position) {
			return nil, c.flawAfter(ch, before)
		}
	}
	if len(all) == 0 {
		return c.newest(all)
	}
	var has []string
	for _, s := range all[max(0, len(all)-3):] {
		has = append(has, fmt.Sprintf("revisions %d to %d (%s to %s)",
			s.first().revision, s.last().revision, ShowTime(s.first().time), ShowTime(s.last().time)))
	}
	return nil, fmt.Errorf("%s does not have %s; it has %s; see `metaetcd backup list`",
		c.store, p, strings.Join(has, " and "))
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
		return nil, fmt.Errorf("%s has no backup of `metaetcd backup run`", c.store)
	case len(all) == 0:
		return nil, fmt.Errorf("the backup in %s has no snapshot yet", c.store)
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
