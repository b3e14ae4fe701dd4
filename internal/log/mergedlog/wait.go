package mergedlog

import (
	"container/heap"
	"context"
	"math"

	"go.etcd.io/etcd/pkg/v3/notify"
)

// forever is above every revision.
const forever = math.MaxInt64

// waiter waits for a revision. done is closed when the revision is reached or
// the log fails.
type waiter struct {
	rev  int64
	at   int // index in the heap; -1 once removed
	done chan struct{}
}

// waiters is a min-heap of waiters by revision.
type waiters []*waiter

func (w waiters) Len() int           { return len(w) }
func (w waiters) Less(i, j int) bool { return w[i].rev < w[j].rev }
func (w waiters) Swap(i, j int) {
	w[i], w[j] = w[j], w[i]
	w[i].at, w[j].at = i, j
}

// Push implements heap.Interface.
func (w *waiters) Push(x any) {
	x.(*waiter).at = len(*w)
	*w = append(*w, x.(*waiter))
}

// Pop implements heap.Interface.
func (w *waiters) Pop() any {
	last := len(*w) - 1
	x := (*w)[last]
	(*w)[last] = nil
	*w = (*w)[:last]
	x.at = -1
	return x
}

func (w *waiters) wake(rev int64) {
	for len(*w) > 0 && (*w)[0].rev <= rev {
		close(heap.Pop(w).(*waiter).done)
	}
}

// WaitClosed waits until W >= rev, ctx is done or the log fails.
func (l *Log) WaitClosed(ctx context.Context, rev int64) error {
	if l.closed.Load() >= rev {
		return nil
	}
	return l.wait(ctx, &l.waiters, rev, l.closed.Load)
}

// WaitHighest waits until Highest reaches rev, ctx is done or the log fails.
func (l *Log) WaitHighest(ctx context.Context, rev int64) error {
	if l.highest.Load() >= rev {
		return nil
	}
	return l.wait(ctx, &l.highestWaiters, rev, l.highest.Load)
}

// WaitReached waits until the member's stream has reached member revision rev,
// ctx is done or the log fails.
func (l *Log) WaitReached(ctx context.Context, member int, rev int64) error {
	m := l.members[member]
	return l.wait(ctx, &m.waiters, rev, func() int64 { return m.Rev })
}

// wait blocks until current returns at least rev, ctx is done or the log fails. current runs with
// mu held. queue must be the waiters that are woken when current's result grows.
func (l *Log) wait(ctx context.Context, queue *waiters, rev int64, current func() int64) error {
	l.mu.Lock()
	if current() >= rev {
		l.mu.Unlock()
		return nil
	}
	if l.err != nil {
		defer l.mu.Unlock()
		return l.err
	}
	w := &waiter{rev: rev, done: make(chan struct{})}
	heap.Push(queue, w)
	l.mu.Unlock()

	var err error
	select {
	case <-w.done:
	case <-ctx.Done():
		err = ctx.Err()
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if w.at >= 0 {
		heap.Remove(queue, w.at)
	}
	switch {
	case current() >= rev:
		return nil
	case l.err != nil:
		return l.err
	}
	return err
}

var closedChan = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// Advanced returns a channel that is closed when W next moves or the log fails.
// Get the channel before reading W, so that no change is missed.
func (l *Log) Advanced() <-chan struct{} { return l.next(l.advanced) }

// next returns n's channel, or a closed channel if the log has failed.
func (l *Log) next(n *notify.Notifier) <-chan struct{} {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if l.err != nil {
		return closedChan
	}
	return n.Receive()
}
