package syncutil

import (
	"context"
	"sync"
	"time"
)

// Quickest returns the first result that any of n sources gives. It asks source
// 0, and one more whenever a call fails or takes MinStraggle. If all fail, it
// returns their errors in the order of their arrival. It cancels the remaining
// calls, and waits for them.
func Quickest[T any](
	ctx context.Context, n int, ask func(ctx context.Context, source int) (T, error),
) (result T, failures []error) {
	type reply struct {
		result T
		err    error
	}
	replies := make(chan reply, n)
	ctx, cancel := context.WithCancel(ctx)
	var asking sync.WaitGroup
	defer asking.Wait()
	defer cancel()
	for source := 0; len(failures) < n; source++ {
		var late <-chan time.Time
		if source < n {
			late = time.After(MinStraggle)
			asking.Go(func() {
				result, err := ask(ctx, source)
				replies <- reply{result, err}
			})
		}
		select {
		case <-late:
		case r := <-replies:
			if r.err == nil {
				return r.result, nil
			}
			failures = append(failures, r.err)
		}
	}
	return result, failures
}
