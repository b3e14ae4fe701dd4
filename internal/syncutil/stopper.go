package syncutil

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"time"
)

// ErrClosed is the cause of a Stopper that its owner closed.
var ErrClosed = errors.New("metaetcd: client is closed")

// Forever is a timeout longer than any outage, for waits that only a Stopper
// should end.
const Forever = 10 * 365 * 24 * time.Hour

// Stopper manages the lifecycle of a component's goroutines. It stops once,
// with a cause. After that, Spawn starts nothing, so Wait may directly follow
// Stop. Contexts derived from a Stopper end with it, and context.Cause returns
// its cause. It is safe for concurrent use.
type Stopper struct {
	ctx    context.Context
	cancel context.CancelCauseFunc

	mu sync.Mutex // mu orders Spawn and Stop, because a WaitGroup must not grow during Wait.
	wg sync.WaitGroup
}

// NewStopper returns a running Stopper. It also stops when ctx ends, with the
// cause of ctx. Even then, the caller must call Stop before Wait.
func NewStopper(ctx context.Context) *Stopper {
	s := &Stopper{}
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	return s
}

// Context returns a context that ends when the Stopper stops.
func (s *Stopper) Context() context.Context { return s.ctx }

// Stopped reports whether the Stopper has stopped.
func (s *Stopper) Stopped() bool { return s.ctx.Err() != nil }

// Stop stops the Stopper. Only the first cause is kept, and nil means
// context.Canceled.
func (s *Stopper) Stop(cause error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cancel(cause)
}

// Wait waits for all spawned goroutines. It must be called after Stop, and not
// from one of those goroutines.
func (s *Stopper) Wait() { s.wg.Wait() }

// Spawn runs fn on a new goroutine. If the Stopper has stopped, it returns
// false and does not run fn.
func (s *Stopper) Spawn(fn func()) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.Stopped() {
		return false
	}
	s.wg.Go(fn)
	return true
}

// WithContext returns a child of ctx that also ends when the Stopper stops. The
// caller must call the returned function to release it.
func (s *Stopper) WithContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return Join(ctx, s.ctx)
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

// Until returns a child of ctx that also ends when any of others ends. The
// caller must release it by calling done with the error of the work that used
// it. done returns that error, or the cause of the other context if that
// interrupted the work.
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

// WithGrace returns a context for short work that should finish even if the
// Stopper stops. It ends after timeout, or at most grace after the stop. The
// caller must call the returned function to release it.
func (s *Stopper) WithGrace(timeout, grace time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(s.ctx))
	limit := time.AfterFunc(timeout, func() { cancel(context.DeadlineExceeded) })
	stop := context.AfterFunc(s.ctx, func() {
		last := time.AfterFunc(grace, func() { cancel(context.Cause(s.ctx)) })
		context.AfterFunc(ctx, func() { last.Stop() })
	})
	return ctx, func() {
		stop()
		limit.Stop()
		cancel(nil)
	}
}

// Pause sleeps for d. If ctx ends first, it returns the cause of ctx.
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

// Wake signals a channel of capacity one without blocking. Signals coalesce, so
// the receiver must check all state that may have changed.
func Wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Cause returns why the Stopper stopped, or nil if it is running.
func (s *Stopper) Cause() error { return context.Cause(s.ctx) }

// Gather yields to the goroutines that a response has just woken, so that they
// can join the next request. The first yield runs those queued on this
// processor, and the second those that another processor took over. A timer
// would be too coarse for this.
func Gather() {
	runtime.Gosched()
	runtime.Gosched()
}
