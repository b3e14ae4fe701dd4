package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// soleAfter is how many landings in a row have to find nobody else before the next ones rely on it.
	soleAfter = 8
	// soleRest is how many flights do not care at first, and at least after somebody else was found; soleRestMost is how many at most.
	soleRest     = 16
	soleRestMost = 1024
)

// solitude is what a lane knows of being the only one that writes to its member. Flights ask which revision has put the
// member's manifest last. If that was always another landing of the lane, nobody else has written since. Once that was so for some time, a flight that is alone
// in the air drops the guards of what it knows, and demands that it goes on.
type solitude struct {
	sole  translate.Sole     // Last 0: it is not known
	ahead []step             // landings behind one whose answer has not come yet
	high  int64              // the highest revision that the lane itself is known to have put
	alone int                // landings in a row that found nobody else
	after int                // soleAfter, but in tests
	rest  *syncutil.Cooldown // flights that do not care
}

// step is a landing at a revision of the member, and the one that had put the manifest before.
type step struct{ before, rev int64 }

// looks is what a flight does for solitude.
type looks struct {
	sole *translate.Sole // it demands that nobody else writes; nil: it does not
	asks bool            // it asks whether somebody does
}

func newSolitude(after, least int) solitude {
	s := solitude{after: after, rest: syncutil.NewCooldown(least, soleRestMost)}
	s.rest.Suspend()
	return s
}

// wants reports whether the next flight should be alone in the air.
func (s *solitude) wants() bool { return !s.rest.Active() }

// relies reports whether the next flight that is alone drops guards.
func (s *solitude) relies() bool { return s.alone >= s.after }

// fly says what the next flight does.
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

// landed takes in that a flight has landed at a revision of the member. before is what it was told, or 0; last says that no other flight of the lane is in the
// air.
func (s *solitude) landed(f looks, rev, before int64, last bool) {
	if f.sole != nil {
		before = f.sole.Last
		s.rest.Succeed()
	}
	behind := rev < s.high
	s.put(rev)
	switch {
	case before == 0:
		s.forget()
	case s.sole.Last == 0 && behind: // another landing of the lane is above it
	case s.sole.Last == 0:
		s.sole = translate.Sole{Since: rev, Last: rev}
	case rev > s.sole.Since: // else what is known began later
		s.ahead = append(s.ahead, step{before, rev})
		s.follow()
		if last && len(s.ahead) > 0 {
			s.disturbed()
		}
	}
}

// put notes a revision that the lane itself has put.
func (s *solitude) put(rev int64) { s.high = max(s.high, rev) }

// follow goes from the last landing that is known to those behind it.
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

// disturbed notes that somebody else writes.
func (s *solitude) disturbed() {
	s.forget()
	s.rest.Fail()
}

// heavy notes that there are more bytes than a flight takes: two in the air, with all their guards, are faster then.
func (s *solitude) heavy() {
	s.forget()
	s.rest.Suspend()
}

// forget makes it begin anew: it is not known what has happened.
func (s *solitude) forget() { s.sole, s.ahead, s.alone = translate.Sole{}, nil, 0 }
