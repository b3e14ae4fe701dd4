package commit

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// maxAbandoned limits the abandoned stamps in a batch, which keeps their
	// record at 4 KiB.
	maxSurrender = 512
	// pruneAt is the queue length at which enqueue starts to remove canceled
	// operations.
	pruneAt = 1024
)

// writeQueue holds this process's writes to one member.
//
// Each operation is in exactly one place: pending, stamped, parked, with
// stampLoop or sendLoop, or in a batch. stampLoop and sendLoop run on one
// goroutine each, and are woken through wakeStamp and wakeSend. mu guards the
// fields below it.
type lane struct {
	p      *Pipeline
	index  int
	member Member

	wakeStamp, wakeSend chan struct{}
	passes              translate.Passes
	lingering           atomic.Bool // see lingerLocked

	mu       sync.Mutex
	closed   bool // accepts no operations and takes no stamps
	stamping bool // stampLoop is running
	done     bool // sendLoop has ended

	queue       []*Op   // waiting for a stamp
	nextPrune   int     // len(pending) at which enqueue prunes next
	stamped     []*Op   // in stamp order
	parked      []*Op   // waiting for a slow lookup
	surrendered []Stamp // stamps for the next batch to mark

	flights int  // in flight or being built
	laden   int  // batches that carry more than abandoned stamps
	stalled int  // batches that are overdue or in doubt
	alone   bool // an exclusive operation is stamped or in flight

	order    order    // keeps conflicting writes in stamp order
	solitude solitude // decides which guards a batch may omit
	policy   policy   // affects performance only
}

func newLane(p *Pipeline, index int, m Member) *lane {
	l := &lane{
		p: p, index: index, member: m, stamping: true, nextPrune: pruneAt,
		wakeStamp: make(chan struct{}, 1), wakeSend: make(chan struct{}, 1),
		order: newOrder(), solitude: newSolitude(soleAfter, soleRest),
	}
	l.policy = newPolicy(func() { syncutil.Wake(l.wakeStamp) })
	return l
}

func (l *lane) enqueue(op *Op) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return l.p.ended()
	}
	l.queue = append(l.queue, op)
	if len(l.queue) >= l.nextPrune { // The member may be unavailable for a long time.
		l.pruneLocked()
		l.nextPrune = max(2*len(l.queue), pruneAt)
	}
	syncutil.Wake(l.wakeStamp)
	return nil
}

// wake wakes stampLoop and sendLoop.
func (l *lane) wake() {
	syncutil.Wake(l.wakeStamp)
	syncutil.Wake(l.wakeSend)
}

// pruneLocked fails the pending operations whose contexts have ended.
func (l *lane) pruneLocked() {
	l.queue = slices.DeleteFunc(l.queue, func(op *Op) bool {
		err := op.ctx.Err()
		if err != nil {
			op.finish(Result{Err: err})
		}
		return err != nil
	})
}

// unstampLocked takes the stamps from operations that will not be sent with
// them. The caller must abandon the returned stamps.
func (l *lane) unstampLocked(ops []*Op) []Stamp {
	var abandoned []Stamp
	for _, op := range ops {
		abandoned = append(abandoned, Stamp{op.stamp, op.epoch})
		l.alone = l.alone && !op.exclusive()
	}
	return abandoned
}

// requeueLocked returns operations to the head of the queue to get new stamps,
// or fails them if the queue is closed. It returns their old stamps, which the
// caller must abandon.
func (l *lane) requeueLocked(ops []*Op) []Stamp {
	abandoned := l.unstampLocked(ops)
	if l.closed {
		finish(ops, l.p.ended())
	} else {
		l.queue = slices.Insert(l.queue, 0, ops...)
	}
	return abandoned
}

// addAbandoned accepts abandoned stamps for a later batch to mark. It returns
// false if the queue is not healthy.
func (l *lane) carry(stamps []Stamp) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.worksLocked() {
		return false
	}
	l.surrendered = append(l.surrendered, stamps...)
	syncutil.Wake(l.wakeSend)
	return true
}

// healthy reports whether the queue would accept abandoned stamps.
func (l *lane) works() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.worksLocked()
}

func (l *lane) worksLocked() bool { return l.stalled == 0 && !l.done && !l.p.stopped() }

// overdue reports whether a batch is overdue or in doubt.
func (l *lane) overdue() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.stalled > 0
}

// stallLocked records a stalled batch and returns all unsent stamps, which the
// caller must abandon. Holding them while the member does not respond would
// block every reader of the meta cluster. Their operations stay queued and get
// new stamps later.
func (l *lane) stallLocked() []Stamp {
	l.stalled++
	abandoned := append(l.surrendered, l.requeueLocked(l.stamped)...)
	l.stamped, l.surrendered = nil, nil
	return abandoned
}

// close fails the queued operations. A final batch marks their stamps, unless
// the pipeline was stopped.
func (l *lane) close() {
	l.mu.Lock()
	stamped := l.stamped
	ops := slices.Concat(l.queue, stamped, l.parked)
	abandoned := l.unstampLocked(stamped)
	l.surrendered = append(l.surrendered, abandoned...)
	if l.p.stopped() {
		l.surrendered = nil
	}
	l.queue, l.stamped, l.parked, l.closed = nil, nil, nil, true
	l.mu.Unlock()
	l.p.release(abandoned...)
	finish(ops, l.p.ended())
	syncutil.Wake(l.wakeStamp)
	syncutil.Wake(l.wakeSend)
}

func finish(ops []*Op, err error) {
	for _, op := range ops {
		op.finish(Result{Err: err})
	}
}
