package feed

import (
	"math/rand/v2"
	"time"
)

const (
	// minJitter is the longest wait of the process that raised the last fence.
	minJitter = 5 * time.Millisecond
	// maxJitter and jitterRoundTrips limit the wait of the other processes.
	maxJitter        = 250 * time.Millisecond
	jitterRoundTrips = 8
)

// jitter delays a raise so that few of the processes that see a gap raise a
// fence for it. The delay doubles each time that another process was first, and
// is reset when this one was. One process therefore keeps raising, and the
// others see its fence before their delay ends.
type jitter struct {
	limit     time.Duration // of the next wait
	roundTrip time.Duration // moving average over requests to the members
}

// gapFenced records whether this process or another one raised the fence.
func (j *jitter) gapFenced(won bool) {
	j.limit = min(2*j.limit, jitterRoundTrips*max(j.roundTrip, minJitter), maxJitter)
	if won {
		j.limit = minJitter
	}
}

// requested records how long a request to the members took.
func (j *jitter) requested(took time.Duration) { j.roundTrip += (took - j.roundTrip) / 4 }

// wait returns a random delay between half the limit and the limit.
func (j *jitter) wait() time.Duration { return j.limit/2 + rand.N(j.limit/2) }
