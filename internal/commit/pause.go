package commit

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/lifetime"
)

// pause is a time in which no flight leaves a lane.
type pause struct {
	ctx     context.Context // ends it
	drained chan struct{}   // woken when no flight is out any more
}

// Pause keeps flights from leaving for a member until ctx ends, which has to be soon: stamps may wait behind it. It returns when those that are out have
// landed, or earlier with ctx or the pipeline. It is for a change of Config.Lock, which would refuse them. One caller may pause a member at a time.
func (p *Pipeline) Pause(ctx context.Context, member int) {
	l, drained := p.lanes[member], make(chan struct{}, 1)
	l.mu.Lock()
	l.pause = &pause{ctx, drained}
	l.mu.Unlock()
	context.AfterFunc(ctx, l.wake)
	lifetime.Wake(l.wakeSend)
	select {
	case <-drained:
	case <-ctx.Done():
	case <-p.closing:
	}
}

// pausedLocked reports whether no flight may leave, and tells Pause if none is out.
func (l *lane) pausedLocked() bool {
	switch {
	case l.pause == nil:
	case l.pause.ctx.Err() != nil:
		l.pause = nil
	case l.flights == 0:
		lifetime.Wake(l.pause.drained)
	}
	return l.pause != nil
}
