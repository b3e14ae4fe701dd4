package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// singleWriterAfter is how many consecutive commits must find no other
	// writer before the queue sends single-writer batches.
	soleAfter = 8
	// These bound how many batches skip the check after another writer was
	// seen. A new queue starts with the minimum cooldown.
	soleRest     = 16
	soleRestMost = 1024
)

// singleWriterState tracks whether this process is the only writer on a member.
// Each batch reads the revision at which the member's manifest was last
// written. If that is always a commit of this queue, no other process has
// written in between. After enough such commits, a batch that is alone in
// flight omits the guards on state that the process knows, and instead requires
// that the run is unbroken.
type solitude struct {
	sole  translate.Sole     // the current run; Last is 0 if there is none
	ahead []step             // commits whose predecessor has not been seen yet
	high  int64              // highest revision known to be this queue's write
	alone int                // consecutive commits that found no other writer
	after int                // singleWriterAfter, except in tests
	rest  *syncutil.Cooldown // active while batches skip the check
}

// manifestWrite is a commit at member revision rev, with the revision of the
// previous write to the manifest.
type step struct{ before, rev int64 }

// writerCheck says how a batch checks for other writers. The zero value does
// not check.
type looks struct {
	sole *translate.Sole // if set, another writer makes the batch fail
	asks bool            // the batch only reads the manifest's revision
}

func newSolitude(after, minCooldown int) solitude {
	s := solitude{after: after, rest: syncutil.NewCooldown(minCooldown, soleRestMost)}
	s.rest.Suspend()
	return s
}

// enabled reports whether the queue is checking for other writers. If so, the
// next batch should be alone in flight.
func (s *solitude) wants() bool { return !s.rest.Active() }

// established reports whether the next batch may omit guards, provided that it
// is alone in flight.
func (s *solitude) relies() bool { return s.alone >= s.after }

// nextCheck returns the check for the next batch. alone says whether it is
// eligible to be a single-writer batch.
func (s *solitude) fly(alone bool) looks {
	switch {
	case s.rest.Skip():
		return looks{}
	case alone && s.relies():
		known := s.sole
		return looks{sole: &known}
	}
	return looks{asks: true}
}

// committed records that a batch committed at member revision rev. prevRev is
// the manifest's previous revision, or 0 if the batch did not read it. last
// says that the queue has no other batch in flight.
func (s *solitude) landed(check looks, rev, prevRev int64, last bool) {
	if check.sole != nil {
		prevRev = check.sole.Last
		s.rest.Succeed()
	}
	behind := rev < s.high
	s.put(rev)
	switch {
	case prevRev == 0:
		s.forget()
	case s.sole.Last == 0 && behind:
		// A later commit of this queue is already known, so no run can start
		// here.
	case s.sole.Last == 0:
		s.sole = translate.Sole{Since: rev, Last: rev}
	case rev > s.sole.Since: // Commits from before the run are irrelevant.
		s.ahead = append(s.ahead, step{prevRev, rev})
		s.follow()
		if last && len(s.ahead) > 0 {
			s.disturbed()
		}
	}
}

// recordOwnWrite records a member revision that this queue wrote.
func (s *solitude) put(rev int64) { s.high = max(s.high, rev) }

// link extends the run with the unlinked commits that directly follow it.
func (s *solitude) follow() {
	for {
		i := slices.IndexFunc(s.ahead, func(x step) bool { return x.before == s.sole.Last })
		if i < 0 {
			return
		}
		s.sole.Last, s.alone = s.ahead[i].rev, s.alone+1
		s.ahead = slices.Delete(s.ahead, i, i+1)
	}
}

// otherWriterSeen ends the run and starts a cooldown.
func (s *solitude) disturbed() {
	s.forget()
	s.rest.Fail()
}

// suspend ends the run because more bytes are queued than fit into a batch. Two
// concurrent batches with all their guards are then faster.
func (s *solitude) heavy() {
	s.forget()
	s.rest.Suspend()
}

// reset discards the run, for example when the member's state is unknown.
func (s *solitude) forget() { s.sole, s.ahead, s.alone = translate.Sole{}, nil, 0 }
