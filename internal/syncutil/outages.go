package syncutil

import "sync"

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
