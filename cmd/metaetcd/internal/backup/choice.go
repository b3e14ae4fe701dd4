package backup

import (
	"fmt"
	"maps"
	"slices"
	"time"
)

// This file refuses a state that may not be the one that the user has asked for. Each error
// names the revisions to choose from, because --to-revision is never in doubt.

// checkChoice fails if st, which find has returned for p, is in doubt.
func (c *Catalog) checkChoice(st *state, p Point) error {
	switch {
	case p.IsZero():
		return c.checkNewest(st.span, p.Members)
	case p.Revision == 0:
		return c.checkTime(st, p.Time)
	}
	return nil
}

// checkNewest fails if the other backup, the partial or the main one, has newer keys of one
// of the members than own. It does not switch by itself: a partial state can have torn
// transactions, and each backup may have the newer keys of some members.
func (c *Catalog) checkNewest(own *span, members []string) error {
	if c.only != "" { // The user has chosen a chain.
		return nil
	}
	choice := fmt.Sprintf("keep to the state of %s with --to-revision %d", c.store, own.end().revision)
	if c.partial == nil && c.partialErr != nil {
		return fmt.Errorf("a partial backup may have newer writes, but cannot be read: %w; fix that, or %s", c.partialErr, choice)
	}
	if s := c.partial.newestSpan(); s != nil && s.hasNewerKeys(own, members) {
		return fmt.Errorf("%s; give that directory instead, or %s", c.partial.describe(s), choice)
	}
	if s := c.main.newestSpan(); s != nil && s.hasNewerKeys(own, members) {
		return fmt.Errorf("%s has newer writes: it has all members at revision %d of %s; give that directory instead, or %s",
			c.main.store, s.end().revision, ShowTime(s.shownEnd().time), choice)
	}
	return nil
}

// hasNewerKeys reports whether s has newer keys than other of one of the members, or of any
// member if that is nil.
func (s *span) hasNewerKeys(other *span, members []string) bool {
	if members == nil {
		const anyPresent = "" // stands for the members that both spans have recorded
		members = append(slices.Collect(maps.Keys(other.newestBase().absent)), anyPresent)
	}
	return slices.ContainsFunc(members, func(m string) bool { return s.keysOf(m).Revision > other.keysOf(m).Revision })
}

// checkTime fails if the backup cannot tell which revision was current at t.
func (c *Catalog) checkTime(st *state, t time.Time) error {
	const choose = "choose one with `metaetcd backup log`, and give it as --to-revision"
	if st.inGap() {
		gap := st.wholeGap(t)
		caughtUp := !st.span.completeBy().Before(t)
		if !caughtUp || gap.ToRevision > st.revision {
			return fmt.Errorf("--to-time is in a gap of the backup, which had revision %d at %s, and revision %d at %s; %s%s",
				gap.FromRevision, ShowTime(gap.FromTime), gap.ToRevision, ShowTime(gap.ToTime), choose, c.partialHint(Point{Time: t}))
		}
	}
	if st.repeated != 0 && st.repeated != st.revision {
		return fmt.Errorf("the run's clock was set back, so it has passed --to-time at the revisions %d and %d; %s",
			min(st.repeated, st.revision), max(st.repeated, st.revision), choose)
	}
	if st.disputed != 0 {
		return fmt.Errorf("the clocks of two runs disagree, and put --to-time at the revisions %d and %d; %s",
			st.disputed, st.revision, choose)
	}
	return nil
}

// wholeGap returns the gap that t is in, of which st.gap has only one segment.
func (st *state) wholeGap(t time.Time) Gap {
	for _, g := range st.span.gaps() {
		hasSegment := g.FromRevision <= st.gap.FromRevision && st.gap.ToRevision <= g.ToRevision
		if hasSegment && !t.Before(g.FromTime) && !t.After(g.ToTime) {
			return g
		}
	}
	return st.gap
}
