package syncutil

import "sync/atomic"

// Outage detects the first of a series of failures, so that an outage is logged
// once rather than on every attempt. The zero value is ready to use. It is safe
// for concurrent use.
type Outage struct{ failing atomic.Bool }

// Begin records a failure and reports whether it starts an outage.
func (o *Outage) Begin() bool { return !o.failing.Swap(true) }

// End records a success and reports whether it ends an outage.
func (o *Outage) End() bool { return o.failing.Load() && o.failing.Swap(false) }
