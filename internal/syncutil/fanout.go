package syncutil

import (
	"context"
	"sync"

	"golang.org/x/sync/errgroup"
)

// FanOut calls f for 0 to n-1 concurrently, waits for all calls and returns the first
// error. The first error cancels the context of the other calls. A single call runs
// on the caller's goroutine.
func FanOut(ctx context.Context, n int, f func(ctx context.Context, i int) error) error {
	if n == 1 {
		return f(ctx, 0)
	}
	g, ctx := errgroup.WithContext(ctx)
	for i := range n {
		g.Go(func() error { return f(ctx, i) })
	}
	return g.Wait()
}

// FanOutAll is FanOut without cancellation: a failed call does not affect the
// others. Use it for writes, whose outcome a cancellation would leave unknown.
func FanOutAll(n int, f func(i int) error) error {
	if n == 1 {
		return f(0)
	}
	var g errgroup.Group
	for i := range n {
		g.Go(func() error { return f(i) })
	}
	return g.Wait()
}

// OnEach calls f for all items at once, and returns the results in their order.
func OnEach[E, T any](items []E, f func(E) T) []T {
	results := make([]T, len(items))
	var calls sync.WaitGroup
	for i, item := range items {
		calls.Go(func() { results[i] = f(item) })
	}
	calls.Wait()
	return results
}
