package history

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// KeyState is the state of a key at one member revision, with the records that guard writes
// to it.
type KeyState struct {
	Kv     *mvccpb.KeyValue // Kv is the key as the member stores it, or nil if the key does not exist.
	Slot   int64            // Slot is the slot clock: the highest stamp that deleted or compared a key in this hash bucket.
	Fence  int64
	Clock  int64
	Locked bool // a transaction has locked the slot or the member

	ClockEpoch int64 // epoch of the `clock` record

	// Occupied means that a process of release 0.2 had locked the whole member once for all its
	// transactions. The writes of those transactions raise the slot clock when they delete a key,
	// but may commit with stamps below the fence.
	Occupied bool

	// Changed is the last member revision that changed the slot clock, the fence or the member's
	// lock, or 0. Every delete changes one of those records, so no delete of the key is later than
	// Changed.
	Changed int64
}

const (
	// fewChanges is how many of a key's latest changes search.run steps back over before it starts
	// a binary search.
	fewChanges = 2
	// maxSteps limits the member revisions that search.steps reads one by one.
	maxSteps = 64
)

// atKey returns a member revision at which key has its state at the closed
// revision r: all its writes at or below r have committed, and none above r.
// The result is at least lo(r), so it is not compacted before r is. ok is false
// if this method cannot find one.
//
// Up to lo(r), the member's clock is at most r and nothing above r has
// committed. After lo(r), the state at a member revision shows what has
// committed on the key, because its stamps commit in ascending order:
//
//   - If the value's stamp is above r, nothing at or below r can still commit.
//     Otherwise nothing above r has committed.
//   - If there is no value and both the slot clock and the fence are at most r,
//     nothing above r has committed, because a delete would have raised one of
//     them. If either is above r, nothing at or below r can still commit.
//
// The second rule requires that the slot and the member are unlocked. A transaction that holds the
// lock may have deleted the key in one part, while only its last part sets the slot clock. It may
// also have a stamp below the fence, which does not stop it. A transaction that locks later has a
// later stamp, because it allocates the stamp after locking. On an occupied member (see
// KeyState.Occupied), the slot clock still counts, but the fence does not.
func (p *memberHistory) atKey(ctx context.Context, r int64, key []byte) (rev int64, ok bool, err error) {
	r = max(r, firstClock)
	if err := p.check(r); err != nil {
		return 0, false, err
	}
	s := search{memberHistory: p, r: r, key: key, slot: p.h.cfg.SlotOf(key), from: 1}
	// Search no earlier than the start of this version of the topology, because the key may have
	// been on another member before then.
	if p.h.cfg.Start != nil {
		s.from = max(s.from, p.h.cfg.Start[p.id])
	}
	if r >= p.h.log.Began(p.id) {
		s.from, s.to, err = p.logBounds(r)
	} else {
		_, s.to, err = p.logBounds(p.h.log.Began(p.id))
	}
	if err != nil {
		return 0, false, err
	}
	return s.run(ctx)
}

// search finds a member revision at which key has its state as of the stamp r, by narrowing the
// interval [from, to] of member revisions; see atKey. At from, no write of the key above r has
// committed. After to, no write of the key at or below r commits.
type search struct {
	*memberHistory
	r    int64
	key  []byte
	slot int

	from, to  int64
	compacted bool // compacted is set if the revision s.from is compacted, so that its state is unknown.
}

func (s *search) run(ctx context.Context) (int64, bool, error) {
	// Step back from s.to a few times before bisecting, because most keys have changed at most once
	// since s.r.
	for i, to := 0, int64(0); i < fewChanges && s.from < s.to && s.to != to; i++ {
		to = s.to
		if done, _, err := s.probe(ctx, to); err != nil || done {
			return s.from, true, err
		}
	}
	for s.to-s.from > 1 {
		mid := s.from + (s.to-s.from)/2
		done, known, err := s.around(ctx, mid)
		switch {
		case err != nil || done:
			return s.from, true, err
		case !known:
			return s.steps(ctx)
		}
	}
	return s.steps(ctx)
}

// around probes the member revision mid, and then revisions at growing distances from it, until one
// probe is conclusive. Its results are as for probe.
func (s *search) around(ctx context.Context, mid int64) (done, known bool, err error) {
	if done, known, err = s.probe(ctx, mid); known || err != nil {
		return done, known, err
	}
	for off := int64(1); off < s.to-s.from; off *= 2 {
		for _, near := range []int64{mid + off, mid - off} {
			if near <= s.from || near >= s.to {
				continue
			}
			if done, known, err = s.probe(ctx, near); known || err != nil {
				return done, known, err
			}
		}
	}
	return false, false, nil
}

// probe reads the key's state at member revision rev, and narrows [s.from, s.to] accordingly. known
// is false if the state does not show on which side of rev the result lies. done means that rev is
// the result of the search, and that s.from is set to it.
func (s *search) probe(ctx context.Context, rev int64) (done, known bool, err error) {
	state, err := s.State(ctx, rev, s.key, s.slot)
	if isCompacted(err) {
		s.from = max(s.from, rev)
		s.compacted = true
		return false, true, nil
	}
	if err != nil {
		return false, false, err
	}
	if state.Kv != nil {
		h, _, err := format.ParseHeader(state.Kv.Value)
		switch {
		case err != nil:
			return false, false, s.foreign(state.Kv, err)
		case h.Stamp > s.r:
			s.to = state.Kv.ModRevision - 1
			return false, true, nil
		}
	}
	// The next two conditions apply the rules in the comment on atKey. closed means that no write
	// of the key at or below s.r can still commit.
	closed := !state.Locked && (state.Slot > s.r || (state.Fence > s.r && !state.Occupied))
	nothingAbove := state.Clock <= s.r || state.Kv != nil || (!state.Locked && max(state.Slot, state.Fence) <= s.r)
	switch {
	case nothingAbove: // No write of the key above s.r has committed by rev.
		s.from = rev
		s.compacted = false
		return rev == s.to || (closed && state.Clock > s.r), true, nil
	case closed && rev < s.to:
		s.to = rev
		return false, true, nil
	}
	return false, false, nil
}

// steps finishes the search when bisection can narrow it no further. It reads the member
// revisions from s.to down to s.from one by one, until it finds the key's last change with a
// stamp at or below s.r. It returns the last revision, up to s.to, at which the key still has
// its state as of s.r. It returns false if more than maxSteps revisions remain, or if a
// compaction prevents the search.
func (s *search) steps(ctx context.Context) (int64, bool, error) {
	if s.compacted {
		if s.to-s.from != 1 {
			return 0, false, nil
		}
		// The member is compacted at s.to. That revision can still serve as the base if no stamp
		// above s.r had arrived by then.
		ok, err := s.rebase(ctx, s.to, s.r)
		return s.to, ok, err
	}
	if s.to-s.from > maxSteps {
		return 0, false, nil
	}
	last := max(s.from, s.to)
	for rev := s.to; rev > s.from; rev-- {
		_, stamp, err := s.changeAt(ctx, rev, s.key)
		switch {
		case isCompacted(err):
			return 0, false, nil
		case err != nil:
			return 0, false, err
		case stamp > s.r:
			last = rev - 1
		case stamp > 0:
			return last, true, nil
		}
	}
	return last, true, nil
}

// changeAt returns a key's change in one member revision and its stamp. The
// stamp is 0 if the key did not change.
func (p *memberHistory) changeAt(
	ctx context.Context, rev int64, key []byte,
) (changed mergedlog.MemberRevision, stamp int64, err error) {
	if changed, err = p.Change(ctx, rev, key); err != nil {
		return changed, 0, err
	}
	parsed := mergedlog.MemberRevision{Rev: rev}
	for _, ev := range changed.Events {
		// Copy the key-value, because the parser modifies it.
		parsed.Events = append(parsed.Events, &mvccpb.Event{Type: ev.Type, Kv: copyOf(ev.Kv)})
	}
	evs, _, err := mergedlog.NewKeyParser(p.id).Parse(&parsed)
	if err != nil || len(evs) == 0 {
		return changed, 0, err
	}
	return changed, evs[0].Rev, nil
}

func (p *memberHistory) foreign(kv *mvccpb.KeyValue, err error) error {
	return fmt.Errorf("%w: key %q at revision %d: %w", mergedlog.ErrForeignWrite, kv.Key, kv.ModRevision, err)
}
