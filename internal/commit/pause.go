package commit

import (
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/lifetime"
)

// PauseMost bounds how long Pause waits, and how long the pause lasts after that: stamps may wait behind it, and readers for them.
const PauseMost = 100 * time.Millisecond

// Pause keeps flights from leaving for a member until resume is called, and returns when those that are out have landed or stalled. It is for a
// change of Config.Lock, which would refuse them. One caller may pause a member at a time.
func (p *Pipeline) Pause(member int) (resume func()) {
	l, drained := p.lanes[member], make(chan struct{}, 1)
	l.mu.Lock()
	l.drained = drained
	l.drainLocked()
	l.mu.Unlock()
	select {
	case <-drained:
	case <-time.After(PauseMost):
	}
	end := sync.OnceFunc(func() {
		l.mu.Lock()
		l.drained = nil
		l.mu.Unlock()
		l.wake()
	})
	timer := time.AfterFunc(PauseMost, end)
	return func() {
		timer.Stop()
		end()
	}
}

func (l *lane) pausedLocked() bool { return l.drained != nil }

// drainLocked tells Pause if no flight is left to wait for.
func (l *lane) drainLocked() {
	if l.pausedLocked() && l.flights == l.stalled {
		lifetime.Wake(l.drained)
	}
}
