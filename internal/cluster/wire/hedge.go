package wire

import (
	"context"
	"sync"
	"time"
)

// HedgeTimer tracks the latency of one kind of request, to decide when to
// hedge. The zero value is ready to use. It is safe for concurrent use.
type HedgeTimer struct {
	mu        sync.Mutex
	mean, dev time.Duration // smoothed as in TCP's retransmission timer (RFC 6298)
}

const (
	// minHedgeDelay is the shortest wait before hedging.
	soonest = 50 * time.Millisecond
	// initialHedgeDelay applies until a latency has been observed.
	unknown = 250 * time.Millisecond
	// maxHedgeDelay is the longest wait before the first hedge.
	latest = 2 * time.Second
)

// Observe records the latency of a request.
func (p *HedgeTimer) Note(took time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mean == 0 {
		p.mean, p.dev = max(took, 1), took/2
		return
	}
	off := took - p.mean
	p.mean = max(p.mean+off/8, 1)
	p.dev += (max(off, -off) - p.dev) / 4
}

// Delay returns how long to wait for a response before hedging.
func (p *HedgeTimer) Late() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mean == 0 {
		return unknown
	}
	return min(max(2*p.mean+4*p.dev, soonest), latest)
}

// maxAttempts limits the attempts of one call that are in flight at once.
const most = 8

// HedgedRequest is a request that is sent again while it is slow, because
// another server may respond if one hangs. It must be safe to execute more than
// once.
type HedgedRequest[T any] struct {
	Pace *HedgeTimer
	Send func(ctx context.Context) (T, error)
	// IsTransient reports whether an error may affect only one attempt, so that
	// another in flight may still succeed.
	Passing func(err error) bool
	// Late keeps the remaining attempts running once the call has returned, and
	// OnLate receives their responses. If Late is nil, they are canceled.
	Strays *LateResponses
	Stray  func(answer T)
	Go     func(f func()) // runs an attempt; nil starts a goroutine
}

// Do sends the request, and adds a concurrent attempt each time the delay
// passes. The delay grows by half with each attempt, which limits the extra
// load on a slow server.
//
// Do returns the first response or the first permanent error. It returns a
// transient error only if no other attempt is in flight. When ctx ends, all
// attempts are canceled.
func (r HedgedRequest[T]) Do(ctx context.Context) (T, error) {
	c := &call[T]{HedgedRequest: r, answers: make(chan answer[T], most)}
	defer c.leave()
	wait := r.Pace.Late()
	late := time.NewTimer(wait)
	defer late.Stop()
	c.start(ctx)
	for {
		select {
		case a := <-c.answers:
			c.out--
			if a.err == nil {
				// Late responses do not count, so one slow server does not
				// raise the delay.
				r.Pace.Note(a.took)
			}
			if a.err == nil || !r.Passing(a.err) || c.out == 0 {
				return a.v, a.err
			}
		case <-late.C:
			wait += wait / 2
			late.Reset(wait)
			if c.out < most {
				c.start(ctx)
			}
		case <-ctx.Done():
			c.Strays = nil
			var none T
			return none, ctx.Err()
		}
	}
}

type answer[T any] struct {
	v    T
	err  error
	took time.Duration
}

// call is a HedgedRequest in progress.
type call[T any] struct {
	HedgedRequest[T]
	answers chan answer[T] // buffered for all attempts in flight
	out     int
	cancels []context.CancelFunc

	mu   sync.Mutex
	over bool // Do has returned
}

func (c *call[T]) start(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	c.cancels = append(c.cancels, cancel)
	c.out++
	run := c.Go
	if run == nil {
		run = func(f func()) { go f() }
	}
	run(func() {
		defer cancel()
		began := time.Now()
		v, err := c.Send(ctx)
		c.mu.Lock()
		over := c.over
		if !over {
			c.answers <- answer[T]{v, err, time.Since(began)}
		}
		c.mu.Unlock()
		if over && err == nil && c.Stray != nil {
			c.Stray(v)
		}
	})
}

// finish hands the attempts in flight to Late, or cancels them.
func (c *call[T]) leave() {
	c.mu.Lock()
	c.over = true
	c.mu.Unlock()
	for len(c.answers) > 0 {
		if a := <-c.answers; a.err == nil && c.Stray != nil {
			c.Stray(a.v)
		}
	}
	if c.Strays != nil && c.out > 0 {
		c.Strays.add(c.cancels...)
		return
	}
	for _, cancel := range c.cancels {
		cancel()
	}
}

// LateResponses holds attempts that are still in flight after their calls have
// returned. It cancels the oldest when there are too many. The zero value is
// ready to use. It is safe for concurrent use.
type LateResponses struct {
	mu      sync.Mutex
	cancels []context.CancelFunc // includes attempts that have since ended
}

func (s *LateResponses) add(cancels ...context.CancelFunc) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cancels = append(s.cancels, cancels...)
	for ; len(s.cancels) > most; s.cancels = s.cancels[1:] {
		s.cancels[0]()
	}
}
