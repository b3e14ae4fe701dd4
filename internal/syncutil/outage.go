package syncutil

import (
	"sync"
	"sync/atomic"
)

// Outage detects the first of a series of failures, so that an outage is logged
// once rather than on every attempt. The zero value is ready to use. It is safe
// for concurrent use.
type Outage struct{ failing atomic.Bool }

// Begin records a failure and reports whether it starts an outage.
func (o *Outage) Begin() bool { return !o.failing.Swap(true) }

// End records a success and reports whether it ends an outage.
func (o *Outage) End() bool { return o.failing.Load() && o.failing.Swap(false) }

// Outages is an Outage shared by several keys. It lasts while any of them is
// failing. The zero value is ready to use. It is safe for concurrent use.
type Outages[K comparable] struct {
	mu      sync.Mutex
	failing map[K]struct{}
}

// Begin records a failure of key and reports whether it starts an outage.
func (o *Outages[K]) Begin(key K) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.failing == nil {
		o.failing = map[K]struct{}{}
	}
	first := len(o.failing) == 0
	o.failing[key] = struct{}{}
	return first
}

// End records that key has recovered or is gone, and reports whether that ends
// an outage.
func (o *Outages[K]) End(key K) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	_, failed := o.failing[key]
	delete(o.failing, key)
	return failed && len(o.failing) == 0
}
