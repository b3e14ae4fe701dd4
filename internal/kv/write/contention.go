package write

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// contentionBackoff delays transactions in slots where they recently conflicted
// with other processes. When several processes compare and swap the same state,
// one commits, and each of the others wastes a stamp, a request, and an event
// in every process. A loser therefore waits for a random time before its next
// attempt in that slot. By then the cache usually shows the newer state,
// without a request to the member. Unconditional puts never wait, because they
// overwrite other writes. It is safe for concurrent use.
type contentionBackoff struct {
	mu          sync.Mutex
	slots       map[int]int   // slots holds the longest wait for each slot, as a multiple of meanLatency.
	meanLatency time.Duration // meanLatency is a moving average of the attempts' durations.
}

const (
	// maxBackoffFactor limits the wait to a multiple of an attempt's mean duration. maxBackoff is
	// an absolute limit, which applies when commits are slow.
	maxBackoffFactor = 16
	maxBackoff       = 100 * time.Millisecond
)

// recordConflict doubles the backoff of slots after a conflicting attempt.
func (r *contentionBackoff) recordConflict(slots []int, took time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.meanLatency += (took - r.meanLatency) / 8
	for _, s := range slots {
		r.slots[s] = min(2*r.slots[s]+1, maxBackoffFactor)
	}
}

// recordCommit halves the backoff of slots after a successful attempt.
func (r *contentionBackoff) recordCommit(slots []int, took time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.meanLatency += (took - r.meanLatency) / 8
	for _, s := range slots {
		r.slots[s] /= 2
		if r.slots[s] == 0 {
			delete(r.slots, s)
		}
	}
}

// wait sleeps for a random time if any of the slots had recent conflicts. It
// returns ctx.Err() if ctx ends first.
func (r *contentionBackoff) wait(ctx context.Context, slots []int) error {
	r.mu.Lock()
	factor := 0
	for _, s := range slots {
		factor = max(factor, r.slots[s])
	}
	wait := min(time.Duration(factor)*r.meanLatency, maxBackoff)
	r.mu.Unlock()
	if wait <= 0 || syncutil.Pause(ctx, rand.N(wait)) == nil {
		return nil
	}
	return ctx.Err()
}
