// Package share lets calls share requests: one costs client and server far more than what a call adds to it.
package syncutil

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/tracing"
)

// BatcherConfig says what calls of one kind are.
type BatcherConfig[Q, A any] struct {
	Life    *Stopper
	Timeout time.Duration // of a request that is shared
	Lone    int           // requests that may be out at once; while as many are, calls wait and then go together; where many wait, it is one
	Most    int           // calls in one request

	// Size is that of an answer; nil: they are small. How large answers are is known only when they are there: so a request is for as many
	// calls as the one before could have been to bring Bytes, and for at most twice as many as that was.
	Size  func(a A) int
	Bytes int

	// Alone makes a request for one call. Together makes one for several and returns their answers, in order. An error of its is nobody's:
	// each call is made alone then.
	Alone    func(ctx context.Context, q Q) (A, error)
	Together func(ctx context.Context, qs []Q) ([]A, error)
}

// Batcher are calls of one kind. They are safe for concurrent use.
//
// Every call is answered, by the request that it waited for or by the end of the life; what waits is sent in the order of the calls;
// at most Lone requests are out. One call that fails fails no other.
type Batcher[Q, A any] struct {
	cfg BatcherConfig[Q, A]

	mu       sync.Mutex
	room     int           // calls of the next request; see Config.Size
	out      int           // requests
	most     int           // of them
	queue    []*call[Q, A] // waits for one of them to come back
	usual    float64       // calls of a request, smoothed
	answered int           // requests that came back
	watched  bool          // somebody looks whether they do; see look
	era      int           // how often they did not
	hang     int           // requests of earlier eras that are still out
}

const (
	// many calls that wait are better off in one request than in several, as long as it has room for all.
	many = 3
	// crowded is from how many calls in the usual request on a call expects others.
	crowded = 1.5
	// lateAfter is when a request that holds up others counts as one that hangs.
	lateAfter = 50 * time.Millisecond
)

type call[Q, A any] struct {
	ctx  context.Context // the caller's
	q    Q
	a    A
	err  error
	done chan struct{}
}

// NewBatcher returns calls of which none is under way.
func NewBatcher[Q, A any](cfg BatcherConfig[Q, A]) *Batcher[Q, A] {
	return &Batcher[Q, A]{cfg: cfg, room: cfg.Most, most: cfg.Lone}
}

// Do makes a call. When ctx ends first, what was sent may still be done; what waits is not sent any more.
func (c *Batcher[Q, A]) Do(ctx context.Context, q Q) (A, error) {
	c.mu.Lock()
	free := c.out < c.most && len(c.queue) == 0
	if free && c.usual < crowded {
		return c.alone(ctx, q)
	}
	x := &call[Q, A]{ctx: ctx, q: q, done: make(chan struct{})}
	c.queue = append(c.queue, x)
	if free && !c.gatherLocked(x) {
		return c.alone(ctx, q)
	}
	c.watchLocked()
	c.mu.Unlock()
	if err := Await(ctx, x.done); err != nil {
		c.drop(x)
		var none A
		return none, err
	}
	return x.a, x.err
}

// alone makes a request on its caller's goroutine. It releases the lock.
func (c *Batcher[Q, A]) alone(ctx context.Context, q Q) (A, error) {
	c.out++
	c.noteLocked(1)
	defer c.next(c.era)
	c.mu.Unlock()
	return c.cfg.Alone(ctx, q)
}

// gatherLocked sends the first call of the queue with the calls of those who are about to run: they come in bursts, as answers wake them. It
// lets go of the lock meanwhile. False: nobody came, and the call has left the queue.
func (c *Batcher[Q, A]) gatherLocked(first *call[Q, A]) bool {
	c.mu.Unlock()
	Gather()
	c.mu.Lock()
	if len(c.queue) == 1 && c.queue[0] == first && c.out < c.most {
		c.queue = slices.Delete(c.queue, 0, 1)
		return false
	}
	for len(c.queue) > 0 && c.out < c.most {
		c.out++
		c.goOn()
		c.mu.Lock()
	}
	return true
}

// noteLocked takes in that a request is for so many calls.
func (c *Batcher[Q, A]) noteLocked(calls int) { c.usual += (float64(calls) - c.usual) / 8 }

// drop takes a call whose caller has left out of the queue, if it is there.
func (c *Batcher[Q, A]) drop(x *call[Q, A]) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.queue = slices.DeleteFunc(c.queue, func(y *call[Q, A]) bool { return x == y })
}

// next sends what waits, after a request of an era came back.
func (c *Batcher[Q, A]) next(era int) {
	c.mu.Lock()
	c.answered++
	if era < c.era {
		c.hang--
	}
	if c.most = c.cfg.Lone; c.hang == 0 && many <= len(c.queue) && len(c.queue) <= c.room {
		c.most = 1
	}
	if len(c.queue) == 0 || c.out > c.most { // another one is out
		c.out--
		c.watchLocked()
		c.mu.Unlock()
		return
	}
	c.goOn()
}

// goOn sends what waits with a request that counts already. It releases the lock.
func (c *Batcher[Q, A]) goOn() {
	n, era := min(len(c.queue), c.room), c.era
	c.noteLocked(n)
	batch := append([]*call[Q, A](nil), c.queue[:n]...)
	c.queue = slices.Delete(c.queue, 0, n) // which keeps nothing of them: answers may be large
	c.mu.Unlock()
	if !c.cfg.Life.Spawn(func() {
		defer c.next(era)
		c.send(batch)
	}) {
		for _, x := range batch {
			x.err = c.cfg.Life.Cause()
			close(x.done)
		}
		c.next(era)
	}
}

// watchLocked makes sure that somebody looks after the requests that are out, where fewer are than could be and others wait for them.
func (c *Batcher[Q, A]) watchLocked() {
	if !c.watched && len(c.queue) > 0 && c.out < c.cfg.Lone {
		c.watched = true
		answered := c.answered
		time.AfterFunc(lateAfter, func() { c.look(answered) })
	}
}

// look sends what waits beside the requests that are out if none has come back since.
func (c *Batcher[Q, A]) look(answered int) {
	c.mu.Lock()
	c.watched = false
	if c.answered != answered || len(c.queue) == 0 || c.out >= c.cfg.Lone {
		c.watchLocked()
		c.mu.Unlock()
		return
	}
	c.era, c.hang, c.most = c.era+1, c.out, c.cfg.Lone
	c.out++
	c.goOn()
}

func (c *Batcher[Q, A]) send(batch []*call[Q, A]) {
	var callers tracing.Callers
	for _, x := range batch {
		callers.Add(x.ctx)
	}
	ctx, cancel := context.WithTimeout(callers.In(c.cfg.Life.Context()), c.cfg.Timeout)
	defer cancel()
	if len(batch) > 1 && c.together(ctx, batch) {
		return
	}
	for _, x := range batch {
		x.a, x.err = c.cfg.Alone(ctx, x.q)
		close(x.done)
	}
}

func (c *Batcher[Q, A]) together(ctx context.Context, batch []*call[Q, A]) bool {
	qs := make([]Q, len(batch))
	for i, x := range batch {
		qs[i] = x.q
	}
	as, err := c.cfg.Together(ctx, qs)
	if err != nil {
		return false
	}
	c.brought(as)
	for i, x := range batch {
		x.a = as[i]
		close(x.done)
	}
	return true
}

// leastShared is the least that a request is for where answers are large: one alone would not tell.
const leastShared = 2

// brought learns how large the answers of a request were.
func (c *Batcher[Q, A]) brought(as []A) {
	if c.cfg.Size == nil {
		return
	}
	bytes := 0
	for _, a := range as {
		bytes += c.cfg.Size(a)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.room = min(max(len(as)*c.cfg.Bytes/max(bytes, 1), leastShared), 2*max(len(as), c.room), c.cfg.Most)
}
