package history

import (
	"context"
	"slices"
	"sync"

	"github.com/metaetcd/metaetcd/internal/format"
)

// A member's `clock` record equals the highest stamp that its manifests have listed, and the binary
// searches rely on that. A history that release 0.2 has written can break the rule in two ways.
// Both involve a part, one member's share of a cross-member transaction, that was sent without
// locks. This file keeps reads correct on a member with such a history.
//
// Too low: the part is the first stamp to arrive in a new epoch (one begins whenever the
// coordinator's clock is rebuilt), although it was allocated in an older epoch. Records compare by
// epoch first, so the part replaces a higher stamp, and other late parts do not raise the record.
// The record stays too low until a stamp of the new epoch arrives. See corrected.
//
// Too high: the part's batch is rejected, and raises the record to the part's stamp without listing
// that stamp in a manifest. The record stays too high until the part or a higher stamp arrives. See
// memberHistory.skipUnnamed and memberHistory.raisedEarly.

// legacyBound is how many member revisions are searched for the end of a span in which the `clock`
// record is too low or too high. The spans are short: only late parts and revisions without a stamp
// keep the record too low, and it is too high only until the next higher stamp.
const legacyBound = 1024

// Highest returns the highest stamp that had arrived at a member by member
// revision rev. It is correct even if the `clock` record went back.
func Highest(ctx context.Context, m Member, rev int64) (int64, error) {
	clock, err := correct(m).Clock(ctx, rev)
	return clock.Highest, err
}

// corrected wraps a Member, and raises the stamp in its `clock` record wherever that is too low
// (see the top of this file). To find those revisions, it reads the manifests at the start of each
// epoch once, on demand.
type corrected struct {
	Member

	mu     sync.Mutex
	starts map[int64]epochStart // by epoch
}

func correct(m Member) *corrected { return &corrected{Member: m, starts: map[int64]epochStart{}} }

// epochStart holds what is known of the first member revisions at which the `clock` record has a
// given epoch. Only at those revisions can the record be too low.
type epochStart struct {
	first, next int64 // the revisions in [first, next) were read
	ended       bool  // ended is set once the `clock` record is known to be correct from the revision s.next on.
	// before is the highest stamp before the revision s.first, or 0 if the record needs no
	// correction.
	before int64
	// parts lists, in the order of revisions, the parts of transactions that arrived after their
	// own epoch had ended.
	parts []named
}

// named pairs a member revision with the highest stamp that its manifests list.
type named struct{ rev, stamp int64 }

// Clock implements Member.
func (c *corrected) Clock(ctx context.Context, rev int64) (format.ClockRecord, error) {
	clock, err := c.Member.Clock(ctx, rev)
	if err != nil {
		return clock, err
	}
	floor, err := c.floor(ctx, clock.Epoch, rev)
	clock.Highest = max(clock.Highest, floor)
	return clock, err
}

// State implements Member.
func (c *corrected) State(ctx context.Context, rev int64, key []byte, slot int) (KeyState, error) {
	s, err := c.Member.State(ctx, rev, key, slot)
	if err != nil {
		return s, err
	}
	floor, err := c.floor(ctx, s.ClockEpoch, rev)
	s.Clock = max(s.Clock, floor)
	return s, err
}

// floor returns a lower bound for the highest stamp that had arrived by member revision rev, at
// which the `clock` record has the given epoch. The bound is the highest stamp of older epochs,
// because the record may have fallen below that stamp. floor may return 0 if the record needs no
// correction.
func (c *corrected) floor(ctx context.Context, epoch, rev int64) (int64, error) {
	// These epochs need no correction. No stamp is older than the first epoch, and release 0.2
	// cannot write in the epochs that follow a change of the topology.
	if epoch <= 1 || epoch > format.ReshardedEpochs {
		return 0, nil
	}
	c.mu.Lock()
	s, known := c.starts[epoch]
	c.mu.Unlock()
	for !known || (!s.ended && s.next <= rev) {
		var err error
		if known {
			err = c.readMore(ctx, &s, rev)
		} else {
			s, err = c.findStart(ctx, epoch, rev)
		}
		// If compaction overtakes the scan, restart it on the remaining
		// revisions.
		known = err == nil
		if !known && !isCompacted(err) {
			return 0, err
		}
		if !known {
			if _, err := c.Member.Clock(ctx, rev); err != nil {
				return 0, err
			}
		}
	}
	c.mu.Lock()
	c.starts[epoch] = s
	c.mu.Unlock()
	floor := s.before
	for _, part := range s.parts {
		if part.rev <= rev {
			floor = max(floor, part.stamp)
		}
	}
	return floor, nil
}

// findStart returns a new epochStart for epoch, which the `clock` record has at member revision
// rev. It finds the epoch's first revision that is not compacted by binary search.
func (c *corrected) findStart(ctx context.Context, epoch, rev int64) (epochStart, error) {
	s := epochStart{first: rev}
	for older := int64(1); older+1 < s.first; {
		mid := older + (s.first-older)/2
		clock, err := c.Member.Clock(ctx, mid)
		switch {
		case err != nil && !isCompacted(err):
			return s, err
		case err == nil && clock.Epoch >= epoch:
			s.first = mid
		default:
			older = mid
		}
	}
	s.next = s.first
	if err := c.readMore(ctx, &s, s.first); err != nil || s.ended {
		return s, err
	}
	clock, err := c.Clock(ctx, s.first-1)
	if isCompacted(err) {
		return s, nil
	}
	s.before = clock.Highest
	return s, err
}

// readMore extends s by reading the next batch of manifests, from s.next up to member revision rev
// at most.
func (c *corrected) readMore(ctx context.Context, s *epochStart, rev int64) error {
	to := min(s.next+manifestBatch-1, rev)
	revs, err := c.Manifests(ctx, s.next, to)
	if err != nil {
		return err
	}
	s.next = to + 1
	s.ended = to-s.first >= legacyBound
	// Clip the slice, so that an append cannot overwrite the array that concurrent callers share.
	s.parts = slices.Clip(s.parts)
	for _, r := range revs {
		entries, err := MarksOf(r)
		if err != nil {
			return err
		}
		for i := range entries {
			// Stop at any mark other than the second or a later part of a cross-member transaction,
			// because the `clock` record is correct from there on. A member accepts such a mark
			// only with a stamp of its current epoch, which is above all older stamps.
			if e := &entries[i]; e.Kind != format.MarkPart || e.Part.Index == 0 {
				s.ended = true
				return nil
			}
		}
		s.parts = append(s.parts, named{r.Rev, highestOf(entries)})
	}
	return nil
}

// skipUnnamed corrects from, a candidate for lo(r) that was found from the `clock` record. It
// returns the last member revision in [from, to] before a manifest lists a stamp above r. No
// manifest up to from may list such a stamp. The result is from, unless the `clock` record is too
// high after from (see the top of this file). The correction matters because a process that has
// seen the manifests live takes the later revision as lo(r), and compacts the member there, so
// every reader must compute that same revision.
func (p *memberHistory) skipUnnamed(ctx context.Context, from, to, r int64) (int64, error) {
	if from >= to || p.samples.namesAbove(from+1, r) {
		return from, nil
	}
	to = min(to, from+legacyBound)
	rev, stamp, err := p.firstNaming(ctx, from+1, to, func(e *format.Mark) bool { return e.Stamp > r })
	switch {
	case err != nil:
		return 0, err
	case rev == 0:
		return to, nil
	}
	p.samples.noteNamed(rev, stamp)
	return rev - 1, nil
}

// raisedEarly reports whether stamp, the value of the `clock` record at the member's compacted
// revision rev, is above r only because a rejected batch raised the record (see the top of this
// file). The manifests before rev are gone, so raisedEarly checks two other facts: the stamp
// belongs to a part of a cross-member transaction that arrived after rev, and the user has
// compacted nothing above r.
func (p *memberHistory) raisedEarly(ctx context.Context, rev, stamp, r int64) (bool, error) {
	if p.h.cfg.ReadCompacted == nil || r < p.h.cfg.Compacted()-1 {
		return false, nil
	}
	_, to, err := p.logBounds(max(stamp, p.h.log.Began(p.id)))
	if err != nil { // The stamp is not closed yet, so search up to the member's closed revision instead.
		_, to, err = p.logBounds(p.h.log.MissingOn(p.id) - 1)
	}
	if err == nil {
		to, err = p.findHi(ctx, rev, min(to, rev+legacyBound), stamp)
	}
	if err != nil {
		return false, err
	}
	arrived, _, err := p.firstNaming(ctx, rev+1, to, func(e *format.Mark) bool {
		return e.Stamp == stamp && e.Kind == format.MarkPart && e.Part.Total() == len(e.Part.Counts)
	})
	if err != nil || arrived == 0 {
		return false, err
	}
	compacted, err := p.h.cfg.ReadCompacted(ctx)
	return err == nil && r >= compacted-1, err
}

// firstNaming returns the first member revision in [from, to] whose manifests have a mark that
// match accepts, and that mark's stamp. It returns 0 if there is none.
func (p *memberHistory) firstNaming(
	ctx context.Context, from, to int64, match func(*format.Mark) bool,
) (rev, stamp int64, err error) {
	for n := int64(1); from <= to; from, n = from+n, manifestBatch {
		revs, err := p.Manifests(ctx, from, min(from+n-1, to))
		if err != nil {
			return 0, 0, err
		}
		for _, r := range revs {
			entries, err := MarksOf(r)
			if err != nil {
				return 0, 0, err
			}
			for i := range entries {
				if match(&entries[i]) {
					return r.Rev, entries[i].Stamp, nil
				}
			}
		}
	}
	return 0, 0, nil
}

func highestOf(entries []format.Mark) (stamp int64) {
	for i := range entries {
		stamp = max(stamp, entries[i].Stamp)
	}
	return stamp
}

// HighestReader answers the same question as Highest, for a caller that asks repeatedly about one
// member. It caches the searches with which it corrects the `clock` record. It is safe for
// concurrent use.
type HighestReader struct{ member *corrected }

// NewHighestReader returns a HighestReader for one member.
func NewHighestReader(m Member) *HighestReader { return &HighestReader{correct(m)} }

// At returns the highest stamp that had arrived by member revision rev. clock is the `clock` record
// that the caller has read at that revision.
func (h *HighestReader) At(ctx context.Context, rev int64, clock format.ClockRecord) (int64, error) {
	floor, err := h.member.floor(ctx, clock.Epoch, rev)
	return max(clock.Highest, floor), err
}
