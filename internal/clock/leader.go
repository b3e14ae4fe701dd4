package clock

import (
	"sync/atomic"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
)

// silence is the time since which the coordinator has left every request
// without a response. Monitors and heartbeats send one each second, so it stays
// current in an idle process.
type silence struct{ since atomic.Pointer[time.Time] }

// begin records that a request is about to be sent.
func (s *silence) begin() {
	now := time.Now()
	s.since.CompareAndSwap(nil, &now)
}

// end records the result of a request. A rejection is a response too.
func (s *silence) end(err error) {
	if !wire.IsTransient(err) {
		s.since.Store(nil)
	}
}

// NoLeader reports whether the coordinator has been unavailable for
// wire.NoLeaderAfter.
func (c *Clock) NoLeader() bool {
	since := c.silence.since.Load()
	return since != nil && time.Since(*since) >= wire.NoLeaderAfter
}
