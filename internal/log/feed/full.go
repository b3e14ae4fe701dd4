package feed

import (
	"context"
	"errors"
	"maps"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A full member refuses to store the fence that a feed raises when it opens. Being full is no
// substitute for the fence, because a delayed write can commit once the alarm is disarmed. But a
// fence is needed only for stamps whose outcome is unknown. A stamp is settled on the member, and
// needs no fence, if
//
//   - it is at or below the member's own fence,
//   - some process has closed it, as a clock record or the coordinator shows,
//   - it has a mark on any member, or
//   - its writer has abandoned it on the coordinator; see learnAbandoned.
//
// A settled stamp has committed by the time its evidence is read, or never will. The
// exception is a part of a cross-member transaction, which no fence stops either. So if all
// stamps up to a reading of the clock are settled, the feed can treat the member as fenced
// at that reading, once the stream has reached a member revision that was read after the
// evidence.
//
// Each kind of evidence implies that a member has stored the stamp or a higher one. A rebuilt clock
// resumes above what the members have stored, so it does not allocate the stamp again, and epochs
// do not matter.

const (
	// markHorizon limits the search of a member's history for the mark of the first unsettled
	// stamp: the search stops at a stamp that is this much higher. The limit bounds the work for a
	// stamp that has no mark. If the mark does come later, a writer that has seen it records a
	// higher closed revision, which settles the stamp too.
	markHorizon = 1 << 14
	// scanRevisions is how many member revisions one request reads; see
	// history.Member.Manifests.
	scanRevisions = 16
)

// fenceOrSettle is like Feed.fence, but does not fail while the member is full. It waits until the
// member has space, or until the stamps up to now, a reading of the clock, are settled there. It
// does fail after a CORRUPT alarm, because that member's data cannot be trusted. It returns false
// if the caller must read the clock again.
func (f *Feed) fenceOrSettle(ctx context.Context, m *member.Member, epoch, now int64) (inEpoch bool, err error) {
	s := &settlement{f: f, full: m, marked: map[int64]bool{}, scans: make([]scan, len(f.cfg.Members))}
	for retry := (syncutil.Backoff{}); ; {
		if inEpoch, err := f.fence(ctx, m, epoch, now); !errors.Is(err, rpctypes.ErrGRPCNoSpace) {
			return inEpoch, err
		}
		if s.collect(ctx, now) {
			break
		}
		f.fenceElsewhere(epoch, now)
		if f.outOfReach(ctx, epoch, now) {
			return false, nil
		}
		if !retry.Wait(ctx) {
			return false, ctx.Err()
		}
	}
	rev, err := wire.RetryTransient(ctx, m.Revision)
	if err != nil {
		return false, err
	}
	if err := f.Log.WaitReached(ctx, m.Index, rev); err != nil {
		return false, m.NotReached(rev, err)
	}
	f.Log.Settle(m.Index, now)
	return true, nil
}

// outOfReach reports whether now, a reading of the clock in the given epoch, may never close. That
// is so if the clock has been rebuilt since, or if all members are full and none has stored a stamp
// or fence as high as now.
func (f *Feed) outOfReach(ctx context.Context, epoch, now int64) bool {
	clock := f.cfg.Clock
	if clock.Epoch() != epoch {
		return true
	}
	if !clock.ReadsMembers() {
		return false
	}
	recorded, _, err := clock.Read(ctx)
	return err == nil && recorded < now
}

// settlement collects the evidence that stamps are settled on a full member.
type settlement struct {
	f     *Feed
	full  *member.Member
	scans []scan // by member

	mu     sync.Mutex
	upTo   int64          // every stamp up to here is settled
	marked map[int64]bool // the stamps above upTo that have marks
}

// scan is how far one member's manifests have been read.
type scan struct {
	rev     int64 // rev is the last member revision that has been read, or 0 before the first request.
	highest int64 // highest is the highest stamp in the manifests that have been read.
}

// collect reads the evidence that has appeared since its last call, and reports whether the stamps
// up to goal are settled. It ignores a cluster that cannot be read.
func (s *settlement) collect(ctx context.Context, goal int64) bool {
	s.add(s.f.Log.MissingOn(s.full.Index) - 1)
	records := make([]member.Records, len(s.scans))
	s.eachMember(ctx, func(ctx context.Context, m *member.Member) (err error) {
		records[m.Index], err = s.readRecords(ctx, m)
		return err
	})
	if s.settled() >= goal {
		return true
	}
	s.readCoordinator(ctx)
	s.add(0, s.f.learnAbandoned(ctx, s.settled()+1)...)
	s.eachMember(ctx, func(ctx context.Context, m *member.Member) error { return s.readMarks(ctx, m, records[m.Index], goal) })
	return s.settled() >= goal
}

// eachMember calls read concurrently for each member that is open and undamaged. It cancels
// a call if the member goes down.
func (s *settlement) eachMember(ctx context.Context, read func(context.Context, *member.Member) error) {
	cfg := s.f.cfg
	err := syncutil.FanOutAll(len(cfg.Members), func(i int) error {
		if !s.f.opened[i].Load() || cfg.Guards[i].Damage() != nil {
			return nil //nolint:nilerr // a damaged member only contributes no evidence
		}
		ctx, done := syncutil.Until(ctx, cfg.Members[i].UpContext())
		return done(read(ctx, cfg.Members[i]))
	})
	if err != nil {
		cfg.Logger.Debug("failed to read which stamps are settled", zap.Error(err))
	}
}

func (s *settlement) readRecords(ctx context.Context, m *member.Member) (member.Records, error) {
	r, err := m.ReadRecords(ctx)
	if err != nil {
		return member.Records{}, err
	}
	s.add(r.Closed)
	if m == s.full {
		s.add(r.Fence)
	}
	return r, nil
}

// readCoordinator settles the stamps up to the closed revision that the last compaction has
// stored on the coordinator. That revision replaces the marks that the compaction discarded.
func (s *settlement) readCoordinator(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, s.f.cfg.Timeout)
	defer cancel()
	closed, err := s.f.cfg.Clock.RecordedClosed(ctx)
	if err != nil {
		s.f.cfg.Logger.Debug("failed to read the closed revision of the last compaction", zap.Error(err))
	}
	s.add(closed)
}

// readMarks continues to scan a member's manifests, and settles the stamps that have marks there.
// It stops once the stamps up to goal are settled, at markHorizon, or at r.Rev, the member revision
// at which the records r were read.
func (s *settlement) readMarks(ctx context.Context, m *member.Member, r member.Records, goal int64) (err error) {
	at := &s.scans[m.Index]
	if r.Clock <= s.settled() {
		return nil
	}
	if at.rev == 0 {
		if at.rev, err = m.LastRevisionUpTo(ctx, s.settled(), r.Rev); err != nil {
			return err
		}
	}
	past := m.History()
	for at.rev < r.Rev && s.settled() < goal && at.highest < s.settled()+markHorizon {
		to := min(at.rev+scanRevisions, r.Rev)
		stamps, err := markedStamps(ctx, past, at.rev+1, to)
		if errors.As(err, new(*history.MemberCompactedError)) {
			at.rev = 0
		}
		if err != nil {
			return wire.WithMember(m.Name, err)
		}
		s.add(0, stamps...)
		at.rev = to
		for _, stamp := range stamps {
			at.highest = max(at.highest, stamp)
		}
	}
	return nil
}

// markedStamps returns the stamps that have marks in the member revisions [from, to].
func markedStamps(ctx context.Context, past history.Member, from, to int64) (stamps []int64, err error) {
	revs, err := past.Manifests(ctx, from, to)
	if err != nil {
		return nil, err
	}
	for _, rev := range revs {
		marks, err := history.MarksOf(rev)
		if err != nil {
			return nil, err
		}
		for _, mark := range marks {
			stamps = append(stamps, mark.Stamp)
		}
	}
	return stamps, nil
}

// add records that the stamps up to upTo, and the single stamps in marked, are settled.
func (s *settlement) add(upTo int64, marked ...int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if upTo > s.upTo {
		s.upTo = upTo
		maps.DeleteFunc(s.marked, func(stamp int64, _ bool) bool { return stamp <= upTo })
	}
	for _, stamp := range marked {
		if stamp > s.upTo {
			s.marked[stamp] = true
		}
	}
	for s.marked[s.upTo+1] {
		s.upTo++
		delete(s.marked, s.upTo)
	}
}

func (s *settlement) settled() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.upTo
}

// FullMessage is logged when a member begins to refuse fences.
const FullMessage = "a member has an alarm or is out of space, and refuses fences; " +
	"if a write was lost, reads and watches of its keys wait until it accepts writes; " + runbook.Reclaim

// noteFence records the result of raising a member's fence. It logs a warning when a full
// member begins to refuse fences, but not for each further refusal.
func (f *Feed) noteFence(m *member.Member, err error) {
	_ = f.noteError(m, err)
	switch {
	case err == nil:
		f.refusing[m.Index].End()
	case wire.IsFull(err) && f.refusing[m.Index].Begin():
		f.cfg.Logger.Warn(FullMessage, zap.String("member", m.Name), zap.Error(err), runbook.MemberFull.Field())
	}
}

// ExplainFull explains why a wait for rev to close on some members has failed with err. If err is a
// context's error, and one of the members is full and has not closed rev, ExplainFull returns an
// error that names that member. Otherwise it returns err.
func (f *Feed) ExplainFull(members []int, rev int64, err error) error {
	if !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled) {
		return err
	}
	for _, i := range members {
		m := f.cfg.Members[i]
		if m.RefusesWrites() && f.Log.ClosedFor([]int{i}, []byte{0}, []byte{0}) < rev {
			return m.HeldUp(rev, err)
		}
	}
	return err
}
