package wire

import (
	"sync"
	"sync/atomic"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// OutageTimer reports when a cluster has been unavailable for NoLeaderAfter. It does not count the
// time in which this process was stopped or starved of CPU. The zero value is ready to use. It is
// safe for concurrent use.
type OutageTimer struct {
	noLeader atomic.Bool

	mu    sync.Mutex
	timer *syncutil.AwakeTimer // timer is nil while the cluster responds.
}

// Begin records that the cluster is not responding. It starts the timer, unless the timer has
// been started since the last call of End.
func (s *OutageTimer) Begin() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.timer != nil {
		return
	}
	var timer *syncutil.AwakeTimer
	timer = syncutil.AfterAwake(NoLeaderAfter, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.timer == timer {
			s.noLeader.Store(true)
		}
	})
	s.timer = timer
}

// End records that the cluster has responded.
func (s *OutageTimer) End() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.timer != nil {
		s.timer.Stop()
		s.timer = nil
	}
	s.noLeader.Store(false)
}

// NoLeader reports whether the cluster has not responded for NoLeaderAfter.
func (s *OutageTimer) NoLeader() bool { return s.noLeader.Load() }
