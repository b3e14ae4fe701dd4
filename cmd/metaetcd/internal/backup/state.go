package backup

import (
	"context"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
)

// state is the snapshot and the segments that restore a Point. They all belong to
// one span.
type state struct {
	span     *span
	base     base
	end      int // segments[base.next:end] apply whole, and segments[end] up to revision
	revision int64

	// These are only for a time.
	gap      Gap   // the part of a gap that the time is in, or zero
	repeated int64 // another revision at which the run's clock has shown the time, or 0
	disputed int64 // the lower revision that another run had at the time, or 0
}

func (st *state) inGap() bool { return st.gap != Gap{} }

// size returns the bytes of the files that apply whole.
func (st *state) size() int64 {
	size := st.base.size
	for i := st.base.next; i < st.end; i++ {
		size += st.span.segments[i].size
	}
	return size
}

// find returns the state of a point. It notes the flaws of the files that it reads.
func (c *Catalog) find(ctx context.Context, p Point) (*state, error) {
	if !p.Time.IsZero() {
		return c.findTime(ctx, p.Time)
	}
	all := c.spans()
	if p.IsZero() {
		s, err := c.newest(all)
		if err != nil {
			return nil, err
		}
		return s.newestState(), nil
	}
	for _, s := range slices.Backward(all) {
		if p.within(s.first(), s.last()) {
			return s.atRevision(p.Revision), nil
		}
	}
	return nil, c.lacks(all, p)
}

func (s *span) newestState() *state {
	return &state{span: s, base: s.newestBase(), end: len(s.segments), revision: s.end().revision}
}

// atRevision returns the first state with a revision that s has.
func (s *span) atRevision(revision int64) *state {
	b, _ := s.lastBase(func(b base) bool { return b.revision <= revision })
	st := &state{span: s, base: b, end: b.next, revision: revision}
	for reached := b.revision; reached < revision && s.segments[st.end].revision <= revision; st.end++ {
		reached = s.segments[st.end].revision
	}
	return st
}

// findTime returns the newest state that any run had received by t. A run that was
// keeping up is preferred to a run that was not. So the result does not depend on
// which run has lasted longer.
func (c *Catalog) findTime(ctx context.Context, t time.Time) (*state, error) {
	all := c.spans()
	var best *state
	for _, s := range all {
		st := s.atTime(t)
		if st == nil {
			continue
		}
		if err := st.extendTo(ctx, c.store, t); isFlaw(err) {
			s.chain.flaws[s.segments[st.end]] = err
			return c.findTime(ctx, t)
		} else if err != nil {
			return nil, err
		}
		if best == nil || st.isBetterThan(best) {
			best = st
		}
	}
	if best == nil || best.inGap() && c.hadNewer(best, t) {
		return nil, c.lacks(all, Point{Time: t})
	}
	var err error
	best.disputed, err = c.receivedLater(ctx, all, best, t.Add(maxSkew))
	return best, err
}

// maxSkew is how far the times at which two runs receive a write may differ before
// a restore doubts their clocks.
const maxSkew = 5 * time.Second

// receivedLater returns the revision of another span that was keeping up at t, and still
// lacked the revision of st. It returns 0 if there is none.
func (c *Catalog) receivedLater(ctx context.Context, all []*span, st *state, t time.Time) (int64, error) {
	for _, s := range all {
		other := s.atTime(t)
		if s == st.span || other == nil || other.inGap() {
			continue
		}
		switch err := other.extendTo(ctx, c.store, t); {
		case isFlaw(err): // The restore does not need that segment.
		case err != nil:
			return 0, err
		case other.revision < st.revision:
			return other.revision, nil
		}
	}
	return 0, nil
}

func (st *state) isBetterThan(other *state) bool {
	if st.inGap() != other.inGap() {
		return other.inGap()
	}
	return st.revision >= other.revision
}

// atTime returns the state after the last whole segment that was received by t,
// or nil if s does not have t.
//
// Usually one segment is the last before t, and the next one is later than t. If the
// run's wall clock was set back, several such places exist. Where the clock jumped
// forward over t, the run has marked a gap, so atTime takes the place with the
// shortest gap. Of equal ones it takes the last, so that segments which are saved
// later can only make the result newer.
func (s *span) atTime(t time.Time) *state {
	var st *state
	for end := range len(s.segments) + 1 {
		begun := end == 0 || !s.segments[end-1].time.After(t)
		ended := end < len(s.segments) && !s.segments[end].time.After(t) || end == len(s.segments) && t.After(s.last().time)
		if st != nil && st.end > 0 && begun && end > st.end {
			st.repeated = s.segments[end-1].revision
		}
		if !begun || ended {
			continue
		}
		pass := &state{span: s, end: end}
		if st != nil && st.end > 0 && !st.inGap() {
			pass.repeated = s.segments[st.end-1].revision
		}
		if end < len(s.segments) {
			f := s.segments[end]
			if since, ok := s.chain.gapBefore(f); ok && t.After(since) {
				pass.gap = Gap{f.from, f.revision, since, f.time}
			}
		}
		if st == nil || pass.gap.ToTime.Sub(pass.gap.FromTime) <= st.gap.ToTime.Sub(st.gap.FromTime) {
			st = pass
		}
	}
	if st == nil {
		return nil
	}
	if st.end > 0 {
		st.revision = s.segments[st.end-1].revision
	}
	b, ok := s.lastBase(func(b base) bool { return b.next <= st.end && !b.time.After(t) })
	if !ok { // its time is wrong if later revisions were received by t
		b, ok = s.lastBase(func(b base) bool { return b.revision < st.revision })
	}
	if !ok {
		return nil
	}
	st.base, st.revision = b, max(st.revision, b.revision)
	return st
}

// extendTo adds the revisions of the next segment that were received by t.
func (st *state) extendTo(ctx context.Context, from store.Store, t time.Time) error {
	if st.end == len(st.span.segments) {
		return nil
	}
	return readEvents(ctx, from, st.span.segments[st.end], func(e Event) {
		if !e.Time.After(t) {
			st.revision = max(st.revision, e.Revision)
		}
	})
}

// hadNewer reports whether the backup has had a newer state of t than st, which is
// in a gap. The files of that state have expired, or have flaws.
func (c *Catalog) hadNewer(st *state, t time.Time) bool {
	for _, ch := range c.chains {
		if ch != st.span.chain && len(ch.files) > 0 && ch.files[0].parent != noParent {
			if !ch.begun().After(t) && ch.files[0].time.After(t) {
				return true
			}
		}
		for _, f := range ch.files {
			inTime := !f.time.After(t) || ch.flaws[f] != nil && f.time.Before(st.gap.ToTime)
			if inTime && f.time.After(st.gap.FromTime) && f.revision > st.revision {
				return true
			}
		}
	}
	return false
}
