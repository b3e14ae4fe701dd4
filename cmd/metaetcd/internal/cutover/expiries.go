package cutover

import (
	"maps"
	"sync"
	"time"
)

// Expiries knows the earliest time at which each lease of a source can expire. Leases keep
// expiring during a cutover, and the deletes of their keys are no writes. A revocation
// causes the same events, so only its time shows that a client is still at work.
//
// A keep-alive only postpones an expiry, so an old reading is still true, but proves less.
// The zero value knows no lease. It is safe for concurrent use.
type Expiries struct {
	mu       sync.Mutex
	earliest map[int64]time.Time
}

// expiryMargin allows for the difference between the source's clock rate and ours.
const expiryMargin = time.Second

// Note records the seconds that a lease had left, of those that it was granted, in the
// response to a request that was sent at asked. A lease that has ended keeps its last reading.
func (e *Expiries) Note(id int64, asked time.Time, left, granted int64) {
	if left < 0 {
		return
	}
	left = min(left, granted) // A new leader adds time, which the next keep-alive removes.
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.earliest == nil {
		e.earliest = map[int64]time.Time{}
	}
	e.earliest[id] = asked.Add(time.Duration(left)*time.Second - expiryMargin)
}

// MayExpireBy reports whether a lease can expire by a time. That is true of an unknown lease.
func (e *Expiries) MayExpireBy(id int64, by time.Time) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return !by.Before(e.earliest[id])
}

// Retain forgets all leases but the live ones. Do not call it during the cutover, which
// asks about the leases that have ended.
func (e *Expiries) Retain(live map[int64]int64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	maps.DeleteFunc(e.earliest, func(id int64, _ time.Time) bool {
		_, lives := live[id]
		return !lives
	})
}
