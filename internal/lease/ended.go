package lease

import (
	"maps"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

// endedGrants holds the times until which a process leaves ended grants to other
// processes. It outlives a Lessor. Otherwise each change of the topology would
// restart the waits, and frequent ones would keep a lease from ever being reaped.
//
// The zero value is ready to use. It is safe for concurrent use.
type endedGrants struct {
	mu     sync.Mutex
	grants map[grant]*endedGrant
}

type endedGrant struct {
	reapAt     time.Time   // if no record is dead
	takeOverAt time.Time   // if one is
	reaping    atomic.Bool // this process has begun, so it does not yield
}

// note returns the times of a grant, which count from the first call and its delay.
func (e *endedGrants) note(g grant, delay time.Duration) *endedGrant {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.grants == nil {
		e.grants = map[grant]*endedGrant{}
	}
	if e.grants[g] == nil {
		at := time.Now().Add(delay + reapDelay + rand.N(reapDelay))
		e.grants[g] = &endedGrant{reapAt: at, takeOverAt: at.Add(yieldDelay + rand.N(yieldDelay))}
	}
	return e.grants[g]
}

func (e *endedGrants) forget(g grant) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.grants, g)
}

// prune forgets old grants, which another process has probably reaped.
func (e *endedGrants) prune() {
	e.mu.Lock()
	defer e.mu.Unlock()
	maps.DeleteFunc(e.grants, func(_ grant, end *endedGrant) bool {
		return time.Since(end.takeOverAt) > reconcileInterval
	})
}
