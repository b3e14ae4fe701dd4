// Package lifetime ends what was started: goroutines, their contexts and their waits.
//
// A Life begins with New and ends once, with a cause. Its invariants:
//
//   - what Spawn starts, Wait waits for: once the life has ended, nothing more starts, so Wait may follow End at once;
//   - every context that was made from a life ends with it, and context.Cause names the life's cause;
//   - nothing here waits without a context.
package syncutil

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"time"
)

// ErrClosed is the cause of a life that its owner has ended.
var ErrClosed = errors.New("metaetcd: client is closed")

// Forever is longer than any outage: a timeout for what only the end of a life should end.
const Forever = 10 * 365 * 24 * time.Hour

// Stopper is the life of something that starts goroutines. It is safe for concurrent use.
type Stopper struct {
	ctx    context.Context
	cancel context.CancelCauseFunc

	mu sync.Mutex // of Spawn against End: a WaitGroup must not grow while it is waited for
	wg sync.WaitGroup
}

// NewStopper begins a life. It ends when ctx ends, too, with its cause; who gives such a context calls End nevertheless, before Wait.
func NewStopper(ctx context.Context) *Stopper {
	l := &Stopper{}
	l.ctx, l.cancel = context.WithCancelCause(ctx)
	return l
}

// Context ends with the life.
func (l *Stopper) Context() context.Context { return l.ctx }

// Stopped reports whether the life has ended.
func (l *Stopper) Stopped() bool { return l.ctx.Err() != nil }

// Stop ends the life. Only the first cause counts; nil is context.Canceled.
func (l *Stopper) Stop(cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.cancel(cause)
}

// Wait returns when all that was spawned has returned. It must be called after End, and not by what was spawned.
func (l *Stopper) Wait() { l.wg.Wait() }

// Spawn runs fn beside its caller. False: the life has ended, and fn does not run.
func (l *Stopper) Spawn(fn func()) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.Stopped() {
		return false
	}
	l.wg.Go(fn)
	return true
}

// WithContext is a caller's context that ends with the life, too. The function that it returns frees it, and must be called.
func (l *Stopper) WithContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return Join(ctx, l.ctx)
}

// Join returns a child of ctx that also ends when other ends, with the cause of
// other. If other has already ended, so has the child. The caller must call the
// returned function to release the child.
func Join(ctx, other context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	end := func() { cancel(context.Cause(other)) }
	stop := context.AfterFunc(other, end)
	if other.Err() != nil { // AfterFunc calls end asynchronously
		end()
	}
	return ctx, func() {
		stop()
		end()
	}
}

// Until is ctx, but ends with any of others, too. What it returns with it frees it, and must be called with the error of what ran in it: where
// one of the others has ended that, it returns why.
func Until(ctx context.Context, others ...context.Context) (_ context.Context, done func(err error) error) {
	within, cancel := context.WithCancelCause(ctx)
	stops := make([]func() bool, 0, len(others))
	for _, o := range others {
		stops = append(stops, context.AfterFunc(o, func() { cancel(context.Cause(o)) }))
	}
	return within, func(err error) error {
		for _, stop := range stops {
			stop()
		}
		if err != nil && within.Err() != nil && ctx.Err() == nil {
			err = context.Cause(within)
		}
		cancel(nil)
		return err
	}
}

// Lingering is a context for what should be finished though the life ends, if it does not take long: it ends after timeout, and
// no later than linger after the life has ended. The function that it returns frees it, and must be called.
func (l *Stopper) Lingering(timeout, linger time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(l.ctx))
	limit := time.AfterFunc(timeout, func() { cancel(context.DeadlineExceeded) })
	stop := context.AfterFunc(l.ctx, func() {
		last := time.AfterFunc(linger, func() { cancel(context.Cause(l.ctx)) })
		context.AfterFunc(ctx, func() { last.Stop() })
	})
	return ctx, func() {
		stop()
		limit.Stop()
		cancel(nil)
	}
}

// Pause waits. It returns ctx's cause if ctx ends first, and nil else. Nothing is left of it when it returns.
func Pause(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Await waits until done is closed. If ctx ends first, it returns ctx.Err().
func Await(ctx context.Context, done <-chan struct{}) error {
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Wake leaves a token in a channel with room for one, unless there is one already. Who takes it looks at everything that may
// be new, so one is enough. It never waits.
func Wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Cause is why the life has ended; nil while it goes on.
func (l *Stopper) Cause() error { return context.Cause(l.ctx) }

// Gather lets those run that an answer has just woken, so that they come back and share the next request. The first time those run that wait for this
// processor; the second time those that another one took over. A timer would be coarser than what it waits for.
func Gather() {
	runtime.Gosched()
	runtime.Gosched()
}
