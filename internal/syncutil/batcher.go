package syncutil

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/tracing"
)

// BatcherConfig configures a Batcher for requests of type Q and responses of
// type A.
type BatcherConfig[Q, A any] struct {
	Life    *Stopper
	Timeout time.Duration // limits a request for queued calls
	// MaxInFlight limits concurrent requests. Further calls are queued and then
	// sent together. When many calls are queued, the limit drops to one.
	Lone int
	Most int // limits the calls in one request

	// Size returns the size of a response. It may be nil if responses are
	// small. Sizes are not known in advance, so the Batcher uses the previous
	// batch to estimate how many calls yield TargetBytes. A batch at most
	// doubles from one request to the next.
	Size  func(a A) int
	Bytes int

	// SendOne sends a request for one call. SendBatch sends one for several
	// calls and returns their responses in order. If SendBatch fails, its error
	// is dropped and each call is retried with SendOne.
	Alone    func(ctx context.Context, q Q) (A, error)
	Together func(ctx context.Context, qs []Q) ([]A, error)
}

// Batcher combines concurrent calls into shared requests, because a request
// costs client and server far more than an additional call in it. It is safe
// for concurrent use.
//
// Every call gets a response or the Stopper's cause. Queued calls are sent in
// order, with at most MaxInFlight requests at a time. The failure of one call
// does not fail any other.
type Batcher[Q, A any] struct {
	cfg BatcherConfig[Q, A]

	mu       sync.Mutex
	room     int           // most calls in the next request
	out      int           // requests in flight
	most     int           // current limit of inFlight
	queue    []*call[Q, A] // calls waiting for a request
	usual    float64       // calls per request, a moving average
	answered int           // requests that have returned
	watched  bool          // checkStalled is scheduled
	era      int           // number of stalls detected
	hang     int           // requests of earlier generations still in flight
}

const (
	// singleRequestThreshold is the queue length from which one request is
	// better than several, provided that all calls fit into it.
	many = 3
	// gatherThreshold is the mean number of calls per request from which a call
	// yields to let others join it.
	crowded = 1.5
	// stallAfter is how long a request may block queued calls before it counts
	// as stalled.
	lateAfter = 50 * time.Millisecond
)

type call[Q, A any] struct {
	ctx  context.Context // the caller's
	q    Q
	a    A
	err  error
	done chan struct{}
}

// NewBatcher returns an idle Batcher.
func NewBatcher[Q, A any](cfg BatcherConfig[Q, A]) *Batcher[Q, A] {
	return &Batcher[Q, A]{cfg: cfg, room: cfg.Most, most: cfg.Lone}
}

// Do makes a call and waits for its response. If ctx ends first, a queued call
// is dropped, but one that was already sent may still take effect.
func (b *Batcher[Q, A]) Do(ctx context.Context, q Q) (A, error) {
	b.mu.Lock()
	free := b.out < b.most && len(b.queue) == 0
	if free && b.usual < crowded {
		return b.alone(ctx, q)
	}
	x := &call[Q, A]{ctx: ctx, q: q, done: make(chan struct{})}
	b.queue = append(b.queue, x)
	if free && !b.gatherLocked(x) {
		return b.alone(ctx, q)
	}
	b.watchLocked()
	b.mu.Unlock()
	if err := Await(ctx, x.done); err != nil {
		b.drop(x)
		var none A
		return none, err
	}
	return x.a, x.err
}

// sendInline sends one call on the caller's goroutine. It unlocks mu.
func (b *Batcher[Q, A]) alone(ctx context.Context, q Q) (A, error) {
	b.out++
	b.noteLocked(1)
	defer b.next(b.era)
	b.mu.Unlock()
	return b.cfg.Alone(ctx, q)
}

// gatherLocked yields so that other calls can join first, and then sends the
// queue. Calls arrive in bursts, as responses wake their callers. It unlocks mu
// while it yields. If no other call arrives, it dequeues first and returns
// false.
func (b *Batcher[Q, A]) gatherLocked(first *call[Q, A]) bool {
	b.mu.Unlock()
	Gather()
	b.mu.Lock()
	if len(b.queue) == 1 && b.queue[0] == first && b.out < b.most {
		b.queue = slices.Delete(b.queue, 0, 1)
		return false
	}
	for len(b.queue) > 0 && b.out < b.most {
		b.out++
		b.goOn()
		b.mu.Lock()
	}
	return true
}

// recordCallsLocked adds a request to the moving average.
func (b *Batcher[Q, A]) noteLocked(calls int) { b.usual += (float64(calls) - b.usual) / 8 }

// drop removes a canceled call from the queue, if it is still there.
func (b *Batcher[Q, A]) drop(x *call[Q, A]) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.queue = slices.DeleteFunc(b.queue, func(y *call[Q, A]) bool { return x == y })
}

// requestDone records that a request of the given generation has returned, and
// sends queued calls.
func (b *Batcher[Q, A]) next(generation int) {
	b.mu.Lock()
	b.answered++
	if generation < b.era {
		b.hang--
	}
	if b.most = b.cfg.Lone; b.hang == 0 && many <= len(b.queue) && len(b.queue) <= b.room {
		b.most = 1
	}
	if len(b.queue) == 0 || b.out > b.most { // Any queued calls wait for another request to return.
		b.out--
		b.watchLocked()
		b.mu.Unlock()
		return
	}
	b.goOn()
}

// dispatch sends queued calls in a request that inFlight already counts. It
// unlocks mu.
func (b *Batcher[Q, A]) goOn() {
	n, generation := min(len(b.queue), b.room), b.era
	b.noteLocked(n)
	batch := append([]*call[Q, A](nil), b.queue[:n]...)
	// Delete clears the tail, so the queue does not retain large responses.
	b.queue = slices.Delete(b.queue, 0, n)
	b.mu.Unlock()
	if !b.cfg.Life.Spawn(func() {
		defer b.next(generation)
		b.send(batch)
	}) {
		for _, x := range batch {
			x.err = b.cfg.Life.Cause()
			close(x.done)
		}
		b.next(generation)
	}
}

// startStallTimerLocked schedules checkStalled if calls are queued although
// fewer than MaxInFlight requests are in flight.
func (b *Batcher[Q, A]) watchLocked() {
	if !b.watched && len(b.queue) > 0 && b.out < b.cfg.Lone {
		b.watched = true
		completed := b.answered
		time.AfterFunc(lateAfter, func() { b.look(completed) })
	}
}

// checkStalled sends the queued calls in an additional request if no request
// has returned since the timer was set.
func (b *Batcher[Q, A]) look(completed int) {
	b.mu.Lock()
	b.watched = false
	if b.answered != completed || len(b.queue) == 0 || b.out >= b.cfg.Lone {
		b.watchLocked()
		b.mu.Unlock()
		return
	}
	b.era, b.hang, b.most = b.era+1, b.out, b.cfg.Lone
	b.out++
	b.goOn()
}

func (b *Batcher[Q, A]) send(batch []*call[Q, A]) {
	var callers tracing.Callers
	for _, x := range batch {
		callers.Add(x.ctx)
	}
	ctx, cancel := context.WithTimeout(callers.In(b.cfg.Life.Context()), b.cfg.Timeout)
	defer cancel()
	if len(batch) > 1 && b.together(ctx, batch) {
		return
	}
	for _, x := range batch {
		x.a, x.err = b.cfg.Alone(ctx, x.q)
		close(x.done)
	}
}

func (b *Batcher[Q, A]) together(ctx context.Context, batch []*call[Q, A]) bool {
	qs := make([]Q, len(batch))
	for i, x := range batch {
		qs[i] = x.q
	}
	as, err := b.cfg.Together(ctx, qs)
	if err != nil {
		return false
	}
	b.brought(as)
	for i, x := range batch {
		x.a = as[i]
		close(x.done)
	}
	return true
}

// minCapacity is the smallest batch limit when responses are large. A single
// call would not update the size estimate.
const leastShared = 2

// adjustCapacity sizes the next batch from the responses to the last one.
func (b *Batcher[Q, A]) brought(as []A) {
	if b.cfg.Size == nil {
		return
	}
	bytes := 0
	for _, a := range as {
		bytes += b.cfg.Size(a)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.room = min(max(len(as)*b.cfg.Bytes/max(bytes, 1), leastShared), 2*max(len(as), b.room), b.cfg.Most)
}
