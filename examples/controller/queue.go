package main

import (
	"context"
	"sync"
	"time"
)

const (
	// retryDelay is the pause after a first failure. In a Queue, it doubles with
	// each further one.
	retryDelay    = 200 * time.Millisecond
	maxRetryDelay = 10 * time.Second
)

// Queue hands items to workers. An item waits in it at most once, however often
// it is added, and no two workers have it at the same time. It is safe for
// concurrent use.
type Queue struct {
	mu      sync.Mutex
	wake    *sync.Cond
	ready   []string                 // dirty and not active, oldest first
	dirty   map[string]bool          // added since a worker last took them
	active  map[string]bool          // a worker has them
	backoff map[string]time.Duration // the last delay of those that are failing
}

// NewQueue returns an empty Queue.
func NewQueue() *Queue {
	q := &Queue{dirty: map[string]bool{}, active: map[string]bool{}, backoff: map[string]time.Duration{}}
	q.wake = sync.NewCond(&q.mu)
	return q
}

// Add makes sure that a worker takes the item after this call. It does not block.
func (q *Queue) Add(item string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.dirty[item] && !q.active[item] {
		q.push(item)
	}
	q.dirty[item] = true
}

// Work calls handle for one item after another, until ctx ends. If handle fails,
// the item is added again after a pause.
func (q *Queue) Work(ctx context.Context, handle func(item string) error) {
	defer context.AfterFunc(ctx, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		q.wake.Broadcast()
	})()
	for {
		item, ok := q.take(ctx)
		if !ok {
			return
		}
		q.done(item, handle(item))
	}
}

func (q *Queue) push(item string) {
	q.ready = append(q.ready, item)
	q.wake.Signal()
}

func (q *Queue) take(ctx context.Context) (item string, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.ready) == 0 && ctx.Err() == nil {
		q.wake.Wait()
	}
	if ctx.Err() != nil {
		return "", false
	}
	item = q.ready[0]
	q.ready = q.ready[1:]
	delete(q.dirty, item)
	q.active[item] = true
	return item, true
}

func (q *Queue) done(item string, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delete(q.active, item)
	if q.dirty[item] {
		q.push(item)
	}
	if err == nil {
		delete(q.backoff, item)
		return
	}
	q.backoff[item] = min(max(2*q.backoff[item], retryDelay), maxRetryDelay)
	time.AfterFunc(q.backoff[item], func() { q.Add(item) })
}
