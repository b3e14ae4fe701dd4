package feed

import (
	"math"
	"sort"
	"time"
)

const (
	// leastGrace is the grace period of a quick member.
	leastGrace = 3 * time.Millisecond
	// maxGrace limits a member's grace period.
	maxGrace = 2 * time.Second
	// minHalfLife lets a quick member's peak last from one write to the next.
	minHalfLife = 100 * time.Millisecond
	// peakMarks is about how many quicker marks a peak outlasts.
	peakMarks = 16
	// retryPeaks is how long a fenced writer's retry may take, as a multiple of the peak
	// that it has caused. That is eight of its round trips: a put needs two or three, and a
	// guarded write that takes its locks again needs six.
	retryPeaks = 4
	// freeLateness is how high one mark can raise even the lowest peak.
	freeLateness = 6 * time.Millisecond
)

// grace is one member's grace period: the time after which a stamp that was
// bound for that member would have arrived. It is a quarter above the peak
// lateness of the member's marks. The peak decays, and a high one more slowly,
// so that it lasts through a few commits of a slow member. Quicker marks lower it
// too, or a member that has recovered would long wait for its neighbours. But
// the peak stays until a fenced writer has had time to retry, or near writers
// would starve a distant one.
type grace struct {
	peak time.Duration
	at   time.Time // when peak begins to fall
}

// observe records marks that arrived late after their stamps were sighted. They
// at most double the peak, because a single one may only show that this process
// was paused. fenced is the lateness of a stamp that a fence has rejected, or 0.
// It counts double and in full, so that the writer's next attempt gets through.
func (g *grace) observe(now time.Time, late, fenced time.Duration) {
	peak := g.decayed(now)
	late = min(max(min(late, max(2*peak, freeLateness)), 2*fenced), maxGrace)
	if !now.Before(g.at) {
		peak -= (peak - late) / peakMarks
		g.at = now
	}
	g.peak = max(late, peak)
	// Only the writer that has set the peak needs it. No grace period would let one
	// through that is later than maxGrace, but a rejected batch is marked by a second
	// request, so its mark can be twice as late.
	if 2*fenced >= g.peak && fenced <= 2*maxGrace {
		g.at = now.Add(retryPeaks * g.peak)
	}
}

func (g *grace) decayed(now time.Time) time.Duration {
	halfLife := max(4*g.peak, minHalfLife)
	return time.Duration(float64(g.peak) * math.Exp2(-float64(max(now.Sub(g.at), 0))/float64(halfLife)))
}

// period returns the grace period. least is its lower bound.
func (g *grace) period(now time.Time, least time.Duration) time.Duration {
	return min(max(g.decayed(now)*5/4, least), maxGrace)
}

// sightings records when the stamps of one epoch were first known to be
// allocated. Both fields ascend.
type sightings []sighting

// sighting records that the stamps up to rev were allocated by a time.
type sighting struct {
	at  time.Time
	rev int64
}

// add records that the stamps up to rev are allocated. It merges the sightings
// that are older than every timeout.
func (ss *sightings) add(now time.Time, rev int64) {
	s := *ss
	if n := len(s); n > 0 && s[n-1].rev >= rev {
		return
	}
	for len(s) > 1 && now.Sub(s[1].at) > maxGrace+unwantedDelay {
		s = s[1:]
	}
	*ss = append(s, sighting{now, rev})
}

// age returns how long a stamp has been known. ok is false if it is not known.
func (ss sightings) age(now time.Time, stamp int64) (age time.Duration, ok bool) {
	i := sort.Search(len(ss), func(i int) bool { return ss[i].rev >= stamp })
	if i == len(ss) {
		return 0, false
	}
	return now.Sub(ss[i].at), true
}

// knownBy returns the highest stamp that was known at a time, or 0.
func (ss sightings) knownBy(t time.Time) int64 {
	i := sort.Search(len(ss), func(i int) bool { return ss[i].at.After(t) })
	if i == 0 {
		return 0
	}
	return ss[i-1].rev
}
