package crosstxn

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/metaetcd/metaetcd/internal/feed"
	"github.com/metaetcd/metaetcd/internal/latch"
	"github.com/metaetcd/metaetcd/internal/record"
)

const (
	// occupyAfter is how many simple transactions have to come before the members are occupied for the next ones.
	occupyAfter = 16
	// occupyWithin bounds how long that may wait for transactions that have locks. Others wait behind it.
	occupyWithin = 300 * time.Millisecond
	// restFirst is how long no member is occupied after somebody has needed locks, or had them for too long. It doubles each time that happens soon
	// again, up to restMost.
	restFirst = 250 * time.Millisecond
	restMost  = time.Minute
)

// occupier decides when this process occupies the members: while it holds the clock, so that nobody else writes, and nothing of its own needs locks.
// It is safe for concurrent use.
type occupier struct {
	r     *Runner
	locks []atomic.Pointer[[]byte]   // by member: the lock by which this process occupies it, or nil
	now   atomic.Pointer[occupation] // all members are occupied; nil: they are not

	mu     sync.Mutex
	alone  bool        // this process is the only one that takes stamps
	under  *occupation // from its first lock to its last; nil: there is none
	needs  int         // transactions under way that need locks
	wishes int         // transactions that would have done without
	rest   time.Duration
	until  time.Time // of the rest
}

func newOccupier(r *Runner) *occupier {
	return &occupier{r: r, locks: make([]atomic.Pointer[[]byte], len(r.cfg.Members))}
}

// Lock returns the lock by which this process occupies a member; nil: it does not.
func (r *Runner) Lock(member int) []byte {
	if l := r.occupier.locks[member].Load(); l != nil {
		return *l
	}
	return nil
}

// Doubt ends an occupation, because the outcome of something that was sent to a member will not be found out: behind the occupation, it cannot land
// any more.
func (r *Runner) Doubt() {
	r.occupier.mu.Lock()
	defer r.occupier.mu.Unlock()
	if o := r.occupier.under; o != nil {
		o.leave()
	}
}

// Alone says that nobody else takes stamps, until Yield is called.
func (r *Runner) Alone() {
	r.occupier.mu.Lock()
	defer r.occupier.mu.Unlock()
	r.occupier.alone = true
}

// Yield gives back all members that this process occupies. It returns when that is done, or ctx ends.
func (r *Runner) Yield(ctx context.Context) {
	r.occupier.mu.Lock()
	r.occupier.alone = false
	o := r.occupier.under
	r.occupier.mu.Unlock()
	if o != nil {
		o.leave()
		_ = o.end(ctx, o.all()...)
	}
}

// wish notes that a transaction takes locks which could do without if the members were occupied.
func (c *occupier) wish() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.alone || c.under != nil || c.needs > 0 || time.Now().Before(c.until) {
		return
	}
	if c.wishes++; c.wishes < occupyAfter {
		return
	}
	c.wishes = 0
	o := &occupation{
		r: c.r, holder: record.Holder{ID: record.NewTxnID(), Patience: feed.MinPatience}, at: make([]int64, len(c.r.cfg.Members)),
		named: make([]atomic.Int64, len(c.r.cfg.Members)), taken: make([]bool, len(c.r.cfg.Members)), passages: map[*passage]struct{}{},
	}
	for i := range o.taken {
		o.taken[i] = true
	}
	o.ctx, o.leave = context.WithCancel(c.r.cfg.Life.Context())
	if c.r.cfg.Life.Spawn(func() { c.occupy(o) }) {
		c.under = o
	}
}

// NeedLocks is for what needs locks on members, or one of them for itself: it returns when this process does not occupy them, and keeps it from
// doing so until over is called. It fails with ctx's error.
func (r *Runner) NeedLocks(ctx context.Context, members ...int) (over func(), err error) {
	c := r.occupier
	c.mu.Lock()
	c.needs++
	o := c.under
	if o != nil {
		o.needed = true
	}
	c.mu.Unlock()
	over = func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.needs--
	}
	if o == nil {
		return over, nil
	}
	o.leave()
	if err := o.end(ctx, members...); err != nil {
		over()
		return nil, err
	}
	return over, nil
}

// occupy takes all members, and gives them back when the occupation is to be left.
func (c *occupier) occupy(o *occupation) {
	defer o.leave()
	begin := time.Now()
	c.r.open.Store(o.holder.ID, struct{}{})
	taken := c.take(o)
	if taken {
		c.r.cfg.OnOccupied()
		<-o.ctx.Done()
		c.now.Store(nil)
	}
	o.vacate()
	c.r.open.Delete(o.holder.ID)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.under = nil
	switch c.rest = max(c.rest, restFirst); {
	case taken && !o.needed: // somebody wanted the clock
		c.rest = restFirst
		return
	case time.Since(begin) > 10*c.rest:
		c.rest = restFirst
	default:
		c.rest = min(2*c.rest, restMost)
	}
	c.until = time.Now().Add(c.rest)
}

// take locks the members one after the other, in their order; see resolver.evict. Transactions of this process that have locks come to their end
// before that.
func (c *occupier) take(o *occupation) bool {
	var all []latch.Claim
	for i := range c.r.cfg.Members {
		all = append(all, latch.Claim{Member: i})
	}
	soon, cancel := context.WithTimeout(o.ctx, occupyWithin)
	defer cancel()
	held, err := c.r.latches.Acquire(soon, all)
	if err != nil {
		return false
	}
	defer held.Release()
	for i := range c.r.cfg.Members {
		if !o.take(i) {
			return false
		}
	}
	c.now.Store(o)
	return true
}
