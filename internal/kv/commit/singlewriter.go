package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// singleWriterAfter is how many consecutive commits must find no other
	// writer before the queue sends single-writer batches.
	singleWriterAfter = 8
	// These constants bound how many batches skip the check for other writers, after the queue has
	// seen another writer. A new queue starts by skipping the minimum number.
	minSingleWriterCooldown = 16
	maxSingleWriterCooldown = 1024
)

// singleWriterState tracks whether this process is the only writer on a member. Each batch reads
// the revision at which the member's manifest was last written. If that is always a commit of this
// queue, no other process has written in between. Such a series of commits is a run. Once the run
// is long enough, a batch that is alone in flight omits the guards on state that the process
// knows. It requires instead that the manifest is unchanged since the queue's last commit.
//
// Twice as many operations then fit into a batch. Without this, a lone process with
// 512 writers needs 1.6 to 2 times the processor time per put.
type singleWriterState struct {
	// run is the current unbroken series of this queue's commits. run.Last is 0 if there is no such series.
	run translate.SingleWriter
	// unlinked holds this queue's commits that do not directly follow run.Last. The commit in
	// between is either another batch of this queue, whose response has not arrived yet, or
	// another process's.
	unlinked  []manifestWrite
	maxOwnRev int64              // maxOwnRev is the highest member revision that this queue is known to have written.
	streak    int                // streak counts the consecutive commits that found no other writer.
	threshold int                // threshold equals singleWriterAfter, except in tests.
	cooldown  *syncutil.Cooldown // cooldown is active while batches skip the check for other writers.
}

// manifestWrite is a commit at member revision rev, with the revision of the
// previous write to the manifest.
type manifestWrite struct{ prevRev, rev int64 }

// writerCheck says how a batch checks for other writers. The zero value does
// not check.
type writerCheck struct {
	require *translate.SingleWriter // If require is set, a write by another process makes the batch fail.
	// If detect is set, the batch only reads the manifest's revision, and does not fail because of
	// other writers.
	detect bool
}

func newSingleWriterState(after, minCooldown int) singleWriterState {
	s := singleWriterState{threshold: after, cooldown: syncutil.NewCooldown(minCooldown, maxSingleWriterCooldown)}
	s.cooldown.Suspend()
	return s
}

// enabled reports whether the queue is checking for other writers. If so, the
// next batch should be alone in flight.
func (s *singleWriterState) enabled() bool { return !s.cooldown.Active() }

// established reports whether the next batch may omit guards, provided that it
// is alone in flight.
func (s *singleWriterState) established() bool { return s.streak >= s.threshold }

// nextCheck returns how the next batch checks for other writers. alone says that the batch is the
// only one in flight and is not forced to be nested, so that it may omit guards.
func (s *singleWriterState) nextCheck(alone bool) writerCheck {
	switch {
	case s.cooldown.Skip():
		return writerCheck{}
	case alone && s.established():
		known := s.run
		return writerCheck{require: &known}
	}
	return writerCheck{detect: true}
}

// committed records that a batch committed at member revision rev. prevRev is
// the manifest's previous revision, or 0 if the batch did not read it. last
// says that the queue has no other batch in flight.
func (s *singleWriterState) committed(check writerCheck, rev, prevRev int64, last bool) {
	if check.require != nil {
		prevRev = check.require.Last
		s.cooldown.Succeed()
	}
	behind := rev < s.maxOwnRev
	s.recordOwnWrite(rev)
	switch {
	case prevRev == 0:
		s.reset()
	case s.run.Last == 0 && behind:
		// Start no run here, because a later commit of this queue is already known, and the run
		// would lack it.
	case s.run.Last == 0:
		s.run = translate.SingleWriter{Since: rev, Last: rev}
	case rev > s.run.Since: // Only commits that follow the start of the run can extend or break it.
		s.unlinked = append(s.unlinked, manifestWrite{prevRev, rev})
		s.link()
		if last && len(s.unlinked) > 0 {
			s.otherWriterSeen()
		}
	}
}

// recordOwnWrite records a member revision that this queue wrote.
func (s *singleWriterState) recordOwnWrite(rev int64) { s.maxOwnRev = max(s.maxOwnRev, rev) }

// link extends the run with the unlinked commits that directly follow it.
func (s *singleWriterState) link() {
	for {
		i := slices.IndexFunc(s.unlinked, func(x manifestWrite) bool { return x.prevRev == s.run.Last })
		if i < 0 {
			return
		}
		s.run.Last = s.unlinked[i].rev
		s.streak++
		s.unlinked = slices.Delete(s.unlinked, i, i+1)
	}
}

// otherWriterSeen ends the run of this queue's commits, because another process has written to the
// member. The next batches skip the check for other writers.
func (s *singleWriterState) otherWriterSeen() {
	s.reset()
	s.cooldown.Fail()
}

// suspend turns off single-writer batches for a while, because more bytes are queued than fit into
// a batch. Two concurrent batches with all their guards are then faster.
func (s *singleWriterState) suspend() {
	s.reset()
	s.cooldown.Suspend()
}

// reset discards the run, for example when the member's state is unknown.
func (s *singleWriterState) reset() {
	s.run = translate.SingleWriter{}
	s.unlinked = nil
	s.streak = 0
}
