package history

import (
	"cmp"
	"slices"
	"sync"

	"github.com/metaetcd/metaetcd/internal/format"
)

// maxSamples limits the cached samples per member.
const maxSamples = 4096

// samples caches the `clock` record at some member revisions, to narrow later
// bisections. It is safe for concurrent use.
type samples struct {
	mu  sync.Mutex
	all []sample // sorted by revision
}

type sample struct {
	rev   int64
	clock format.ClockRecord
	named int64 // named is a stamp that the revision's manifests list, or 0 if none is known.
}

func (s *samples) add(rev int64, clock format.ClockRecord) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i, exists := s.at(rev)
	if exists {
		s.all[i].clock.Closed = max(s.all[i].clock.Closed, clock.Closed)
		return
	}
	s.all = slices.Insert(s.all, i, sample{rev: rev, clock: clock})
	if len(s.all) > maxSamples {
		n := 0
		for i := 0; i < len(s.all); i += 2 {
			s.all[n] = s.all[i]
			n++
		}
		s.all = s.all[:n]
	}
}

// noteNamed records that the manifests of member revision rev list stamp. It does nothing unless
// the revision has a sample.
func (s *samples) noteNamed(rev, stamp int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i, exists := s.at(rev); exists {
		s.all[i].named = max(s.all[i].named, stamp)
	}
}

// namesAbove reports whether the manifests of member revision rev are known to list a stamp above
// r.
func (s *samples) namesAbove(rev, r int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	i, exists := s.at(rev)
	return exists && s.all[i].named > r
}

// at returns the index of the first sample at or after rev, and whether it is
// at rev.
func (s *samples) at(rev int64) (int, bool) {
	return slices.BinarySearchFunc(s.all, rev, func(s sample, rev int64) int { return cmp.Compare(s.rev, rev) })
}

// lo narrows [from, to] in the search for the last revision before any stamp
// above r.
func (s *samples) lo(from, to, r int64) (int64, int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	above, _ := slices.BinarySearchFunc(s.all, r, func(s sample, r int64) int {
		if s.clock.Highest > r {
			return 1
		}
		return -1
	})
	if above < len(s.all) {
		to = min(to, max(from, s.all[above].rev-1))
	}
	if above > 0 {
		from = max(from, min(to, s.all[above-1].rev))
	}
	return from, to
}

// hi narrows [from, to] in the search for a revision after which no stamp <= r
// committed. to must be such a revision.
func (s *samples) hi(from, to, r int64) (int64, int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i, _ := s.at(from)
	for ; i < len(s.all) && s.all[i].rev < to; i++ {
		if s.all[i].clock.Closed >= r {
			to = s.all[i].rev
		} else {
			from = s.all[i].rev + 1
		}
	}
	return min(from, to), to
}
