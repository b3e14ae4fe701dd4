package workload

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	compactEvery   = 300 * time.Millisecond
	compactTimeout = 2 * time.Second
)

// compaction discards the older half of a run's history again and again, as a deployment
// does. It spares what a request or a watch still needs, so none may fail because of it.
type compaction struct {
	start   sync.Once
	stop    context.CancelFunc // nil unless it has started
	running sync.WaitGroup
	done    int // compactions that have succeeded

	mu     sync.Mutex
	oldest int64   // the oldest revision that a new request may read
	inUse  []int64 // what oldest was when each running request began
}

// keep spares the history that a new request may read, until release is called.
func (c *compaction) keep() (release func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	rev := c.oldest
	c.inUse = append(c.inUse, rev)
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		i := slices.Index(c.inUse, rev)
		c.inUse = slices.Delete(c.inUse, i, i+1)
	}
}

// advance sets oldest, and returns the oldest revision that a request may still read.
func (c *compaction) advance(oldest int64) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.oldest = oldest
	if len(c.inUse) > 0 {
		return c.inUse[0]
	}
	return oldest
}

// oldest returns the oldest revision that a new request may read.
func (r *Run) oldest() int64 {
	r.compaction.mu.Lock()
	defer r.compaction.mu.Unlock()
	return r.compaction.oldest
}

// SpareHistory protects a request that bypasses Client from the run's compactions, until
// release is called. Even a short request needs that: after a rebuilt clock has skipped a
// billion revisions, the older half of the history is everything up to the rebuild.
func (r *Run) SpareHistory() (release func()) { return r.compaction.keep() }

// KeepHistory ends the compactions, which otherwise begin with the first workers. It
// returns the oldest revision that can be read.
func (r *Run) KeepHistory() (oldest int64) {
	c := &r.compaction
	c.start.Do(func() {})
	if c.stop != nil {
		c.stop()
	}
	c.running.Wait()
	return r.oldest()
}

func (r *Run) startCompacting() {
	c := &r.compaction
	c.start.Do(func() {
		ctx, stop := context.WithCancel(r.t.Context())
		c.stop = stop
		c.running.Go(func() {
			for syncutil.Pause(ctx, compactEvery) == nil {
				if r.compact(ctx) {
					c.done++
				}
			}
		})
	})
}

// compact compacts through a random client. It reports whether that has succeeded, which
// a fault may prevent.
func (r *Run) compact(ctx context.Context) bool {
	needed := r.compaction.advance((r.Base() + r.Returned()) / 2)
	live := slices.DeleteFunc(r.present(), func(c *Client) bool { return c.ctx.Err() != nil })
	for _, c := range live {
		for _, w := range c.watches() {
			w.mu.Lock()
			needed = min(needed, w.reached)
			w.mu.Unlock()
		}
	}
	if len(live) == 0 || needed <= r.Base() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, compactTimeout)
	defer cancel()
	_, err := live[r.random.IntN(len(live))].store.Compact(ctx, needed)
	return err == nil
}
