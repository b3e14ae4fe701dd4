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
	ctx   context.Context
	start func(fn func()) bool
	tasks chan func() // idle goroutines wait here, and for nothing else: a select would cost each task a second lock
	idle  atomic.Int32
	mu    sync.RWMutex // of sending tasks against closing the channel
}

// NewCrew returns one that gets new goroutines from start, which reports whether fn runs. They end with ctx, as soon as they have no task.
func NewCrew(ctx context.Context, start func(fn func()) bool) *Crew {
	c := &Crew{ctx: ctx, start: start, tasks: make(chan func())}
	context.AfterFunc(ctx, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		close(c.tasks)
	})
	return c
}

// Crew returns a crew whose Go is as the life's Spawn.
func (l *Life) Crew() *Crew { return NewCrew(l.ctx, l.Spawn) }

// Go runs a task beside its caller, at once. False: it does not run, because the crew's context has ended, or start has refused.
func (c *Crew) Go(task func()) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.ctx.Err() != nil {
		return false
	}
	select {
	case c.tasks <- task:
		return true
	default:
		first := task
		return c.start(func() { c.work(&first) })
	}
}

// work runs tasks, and keeps none that is done, not even the first: they may hold large values.
func (c *Crew) work(task *func()) {
	for *task != nil {
		(*task)()
		if *task = nil; c.idle.Add(1) <= maxIdle {
			*task = <-c.tasks
		}
		c.idle.Add(-1)
	}
}
