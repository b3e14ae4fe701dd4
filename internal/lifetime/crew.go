package lifetime

import (
	"context"
	"sync"
	"sync/atomic"
)

// maxIdle bounds the goroutines of a crew that wait for work.
const maxIdle = 256

// Crew runs short tasks on goroutines that have run others before. A new goroutine has to grow its stack several times on its way into
// gRPC, and that costs more than most tasks do. It is safe for concurrent use.
type Crew struct {
	start func(fn func()) bool
	tasks chan func() // idle goroutines wait here
	idle  atomic.Int32

	mu        sync.RWMutex // of sending tasks against closing the channel
	dismissed bool
}

// NewCrew returns one that gets new goroutines from start, which reports whether fn runs. They end only after Dismiss.
func NewCrew(start func(fn func()) bool) *Crew { return &Crew{start: start, tasks: make(chan func())} }

// Go runs a task beside its caller, at once. False: it does not run, because the crew was dismissed, or start has refused.
func (c *Crew) Go(task func()) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.dismissed {
		return false
	}
	select {
	case c.tasks <- task:
		return true
	default:
		return c.start(func() { c.work(task) })
	}
}

func (c *Crew) work(task func()) {
	for task != nil {
		task()
		if task = nil; c.idle.Add(1) <= maxIdle {
			task = <-c.tasks
		}
		c.idle.Add(-1)
	}
}

// Dismiss ends every goroutine as soon as it has no task. It is called once, and does not wait.
func (c *Crew) Dismiss() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dismissed = true
	close(c.tasks)
}

// Crew returns a crew whose goroutines the life spawns, and which is dismissed when it ends.
func (l *Life) Crew() *Crew {
	c := NewCrew(l.Spawn)
	context.AfterFunc(l.ctx, c.Dismiss)
	return c
}
