package feed

import (
	"math"
	"sort"
	"time"
)

const (
	// leastGrace is the lower bound of a member's grace period.
	leastGrace = 3 * time.Millisecond
	// maxGrace limits a member's grace period.
	maxGrace = 2 * time.Second
	// minHalfLife is the shortest half-life of grace.peak, the highest recent delay of a member's
	// writes. The half-life is otherwise proportional to the peak, so a fast member's peak would
	// vanish between two writes.
	minHalfLife = 100 * time.Millisecond
	// peakMarks sets how quickly faster writes lower grace.peak. Each delivery of marks lowers the
	// peak by 1/peakMarks of the difference between the peak and the marks' delay.
	peakMarks = 16
	// retryPeaks is how long grace.peak is kept from decaying after a fence has rejected a writer,
	// as a multiple of the peak. This gives the writer eight of its round trips to retry: a put
	// needs two or three, and a guarded write that takes its locks again needs six.
	retryPeaks = 4
	// freeLateness is the value to which a single late write can always raise grace.peak, even if
	// that more than doubles the peak.
	freeLateness = 6 * time.Millisecond
)

// grace computes one member's grace period: the time within which a stamp that was sent to
// the member should have arrived. A mark's lateness is the time from when the process knew
// that its stamp was allocated until the stream delivered the mark. The grace period is 1.25
// times the peak lateness.
//
// The peak decays over time. A high peak decays more slowly, so that it lasts through a few
// commits of a slow member. Faster marks also lower the peak. Otherwise a member that has
// recovered would keep waiting a long time for stamps that went to other members. After a
// fence has rejected a writer, the peak is held until that writer has had time to retry.
// Otherwise nearby writers would starve a distant writer.
type grace struct {
	peak time.Duration
	at   time.Time // at is when the peak begins to decay.
}

// observe updates the peak with late, the lateness of newly delivered marks. late can at most
// double the peak, or raise it to freeLateness, because a single late mark may only show that this
// process was paused. fenced is the lateness of a stamp that a fence has rejected, or 0. The peak
// rises to twice fenced, without that limit, so that the writer's next attempt gets through.
func (g *grace) observe(now time.Time, late, fenced time.Duration) {
	peak := g.decayed(now)
	late = min(max(min(late, max(2*peak, freeLateness)), 2*fenced), maxGrace)
	if !now.Before(g.at) {
		peak -= (peak - late) / peakMarks
		g.at = now
	}
	g.peak = max(late, peak)
	// Keep the peak from decaying until the rejected writer has retried, but only if that writer
	// has set the peak and a grace period can help it. No grace period can help a write that is
	// later than maxGrace. The limit here is twice maxGrace, because a second request stores the
	// mark of a rejected batch, so the mark can be twice as late as the write.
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

// sightings records when the process first knew that the stamps of one epoch were allocated. Its
// entries ascend in both time and revision.
type sightings []sighting

// sighting records that the stamps up to rev were allocated by a time.
type sighting struct {
	at  time.Time
	rev int64
}

// add records that the stamps up to rev are allocated. Of the sightings that are
// older than all of the fencer's delays, it keeps only the newest.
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

// age returns how long the process has known that a stamp is allocated. ok is false if it does not
// know that yet.
func (ss sightings) age(now time.Time, stamp int64) (age time.Duration, ok bool) {
	i := sort.Search(len(ss), func(i int) bool { return ss[i].rev >= stamp })
	if i == len(ss) {
		return 0, false
	}
	return now.Sub(ss[i].at), true
}

// knownBy returns the highest stamp that was known to be allocated at time t, or 0.
func (ss sightings) knownBy(t time.Time) int64 {
	i := sort.Search(len(ss), func(i int) bool { return ss[i].at.After(t) })
	if i == 0 {
		return 0
	}
	return ss[i-1].rev
}
