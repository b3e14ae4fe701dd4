package commit

import (
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// batch is one transaction on a member. It holds either operations and
// abandoned stamps, or a single exclusive operation.
type flight struct {
	l         *lane
	epoch     int64
	ops       []built
	surrender []int64
	looks     looks
	exclusive *translate.Exclusive
	alone     *Op
	// chunks is a stack of the operations still to be sent. It has several
	// entries after the server rejected a request and the batch was split.
	parts [][]built

	departed    time.Time
	light       bool          // has only abandoned stamps; no caller waits
	late        *time.Timer   // see startStallTimer
	lateHandled chan struct{} // closed once stallTimer has stalled the queue

	stalled bool // guarded by the queue's mutex
}

// builtOp is an operation with its part of the batch's request.
type built struct {
	*Op
	guarded *translate.Guarded
}

// sendLoop builds and sends batches until the queue is closed and drained.
func (l *lane) sendLoop() {
	defer l.p.wg.Done()
	for {
		b := l.schedule()
		if b == nil {
			if l.empty() {
				return
			}
			select {
			case <-l.wakeSend:
				continue
			case <-l.p.ctx.Done():
				return
			}
		}
		l.p.wg.Go(b.fly)
		syncutil.Wake(l.wakeStamp)
	}
}

// drained reports whether the queue is closed and has nothing left to send.
// Once it returns true, addAbandoned accepts no more stamps.
func (l *lane) empty() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.done = l.done || l.closed && !l.stamping && l.flights == 0 && len(l.surrendered) == 0
	return l.done
}

// schedule builds the next batch. It returns nil if nothing can be sent until
// the queue is woken.
func (l *lane) schedule() *flight {
	for {
		b, picked := l.pick()
		if b == nil {
			return nil
		}
		waits := b.build(picked)
		if l.launch(b) {
			return b
		}
		syncutil.Wake(l.wakeStamp) // An exclusive operation may be waiting for the queue to be idle.
		if waits {
			return nil // Wait for the batch that uses the slot clock.
		}
	}
}

// launch counts a built batch as in flight. It returns false if the batch is
// empty.
func (l *lane) launch(b *flight) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	b.light = len(b.ops) == 0 && b.exclusive == nil
	switch {
	case b.light && len(b.surrender) == 0:
		l.flights, l.laden = l.flights-1, l.laden-1
		return false
	case b.light:
		l.laden--
	}
	b.departed = time.Now()
	l.p.flying.Add(1)
	return true
}

// pick selects the operations for the next batch, in stamp order. It takes
// stamped operations that are ready and whose keys no other batch holds. It
// also takes canceled operations, which build then fails.
func (l *lane) pick() (*flight, []*Op) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.policy.unseen {
		l.policy.unseen = false
		syncutil.Wake(l.wakeStamp) // stampLoop waits while justStamped is set
	}
	if l.stalled > 0 || len(l.stamped)+len(l.surrendered) == 0 || l.delayBatchLocked() {
		return nil, nil
	}
	b := &flight{l: l}
	var size int // bytes
	capacity := l.maxOps()
	picked := make([]*Op, 0, len(l.stamped))
	// waiting holds the keys of skipped operations. Later operations on these
	// keys must be skipped too.
	var waiting map[keyHash]struct{}
	rest := l.stamped[:0]
	for _, op := range l.stamped {
		if len(picked) < capacity && (size == 0 || size+op.Size <= l.p.cfg.MaxBytes) && (b.epoch == 0 || b.epoch == op.epoch) && (op.ready() || op.ctx.Err() != nil) && l.order.keysFree(op, waiting) {
			b.epoch = op.epoch
			size += op.Size
			picked = append(picked, op)
			l.order.holdKeys(op)
			continue
		}
		if size > 0 && size+op.Size > l.p.cfg.MaxBytes {
			l.solitude.heavy()
		}
		rest = append(rest, op)
		if waiting == nil {
			waiting = map[keyHash]struct{}{}
		}
		for _, k := range op.hashes {
			waiting[k] = struct{}{}
		}
	}
	clear(l.stamped[len(rest):])
	l.stamped = rest
	if b.epoch == 0 {
		b.epoch = l.p.cfg.Clock.Epoch()
	}
	b.surrender = l.takeSurrendered(b.epoch, maxSurrender)
	if len(picked)+len(b.surrender) == 0 {
		return nil, nil
	}
	l.flights, l.laden = l.flights+1, l.laden+1
	l.lookLocked(b)
	return b, picked
}

// setWriterCheckLocked decides how a batch checks for other writers.
func (l *lane) lookLocked(b *flight) {
	if b.looks = l.solitude.fly(l.flights == 1 && !l.policy.independent.Active()); b.looks.sole != nil {
		b.looks.sole.Passes, b.looks.sole.Canary = &l.passes, l.p.cfg.Canary != nil
	}
}

// takeAbandoned removes and returns up to n abandoned stamps of the epoch. It
// drops stamps of older epochs, which cannot commit and whose marks could be
// mistaken for those of new stamps.
func (l *lane) takeSurrendered(epoch int64, n int) []int64 {
	var out []int64
	rest := l.surrendered[:0]
	for _, s := range l.surrendered {
		switch {
		case s.Epoch < epoch:
		case s.Epoch == epoch && len(out) < n:
			out = append(out, s.Rev)
		default:
			rest = append(rest, s)
		}
	}
	l.surrendered = rest
	return out
}

// overtaken calls order.overtaken under the queue's mutex.
func (b *flight) overtaken(g *translate.Guarded) bool {
	b.l.mu.Lock()
	defer b.l.mu.Unlock()
	return b.l.order.overtaken(b.epoch, g)
}

// reserveSlots calls order.reserveSlots under the queue's mutex.
func (b *flight) reserveSlots(g *translate.Guarded) bool {
	b.l.mu.Lock()
	defer b.l.mu.Unlock()
	return b.l.order.reserveSlots(b, g)
}

// putBack returns operations that did not fit into a batch to the head of the
// stamped list. If the queue has stalled or closed in the meantime, their
// stamps are abandoned.
func (l *lane) putBack(ops []*Op) {
	var abandoned []Stamp
	l.mu.Lock()
	for _, op := range ops {
		l.order.freeKeys(op)
	}
	if l.closed || l.stalled > 0 {
		abandoned = l.requeueLocked(ops)
	} else {
		l.stamped = slices.Insert(l.stamped, 0, ops...)
	}
	l.mu.Unlock()
	l.p.surrender(l.index+1, abandoned...)
}

// build builds the picked operations and adds them to the batch. Those that
// cannot be sent are put back or failed. It reports whether any were put back
// to wait for another batch.
func (b *flight) build(picked []*Op) (waits bool) {
	l, limit := b.l, b.l.p.cfg.MaxTxnOps
	b.ops = make([]built, 0, len(picked))
	costliest, shared := 0, 0 // shared counts the batch's translate.SharedClocks
	setters := map[int]int{}  // number of operations that set each slot's clock
	var back []*Op
	// wanted holds the slots whose clocks the operations in back set. Later
	// operations that depend on these clocks must not overtake them.
	wanted := map[int]struct{}{}
	for i, op := range picked {
		if err := op.ctx.Err(); err != nil {
			b.drop(op, err)
			continue
		}
		if op.epoch < l.p.cfg.Clock.Epoch() {
			b.drop(op, translate.ErrStale)
			continue
		}
		if op.exclusive() {
			b.buildExclusive(op)
			continue
		}
		g, err := op.Build(op.stamp, i, b.looks.sole)
		if err != nil {
			b.drop(op, err)
			continue
		}
		c, shares := max(costliest, g.Cost()), 0
		for _, s := range g.Slots {
			if setters[s] == 1 {
				shares++
			}
		}
		switch {
		case !translate.Fits(1, g.Cost(), limit):
			b.drop(op, rpctypes.ErrGRPCTooManyOps)
		case b.overtaken(g):
			b.drop(op, translate.ErrStale)
		case translate.Fits(len(b.ops)+1+shared+shares, c, limit) && disjoint(wanted, g.Below) && b.reserveSlots(g):
			costliest, shared = c, shared+shares
			for _, s := range g.Slots {
				setters[s]++
			}
			b.ops = append(b.ops, built{op, g})
		default:
			back = append(back, op)
			for _, s := range g.Slots {
				wanted[s] = struct{}{}
			}
		}
	}
	if len(back) > 0 {
		l.putBack(back)
	}
	return len(back) > 0
}

func disjoint(a map[int]struct{}, b []int) bool {
	return len(a) == 0 || !slices.ContainsFunc(b, func(s int) bool {
		_, ok := a[s]
		return ok
	})
}

func (b *flight) buildExclusive(op *Op) {
	x, err := op.Exclude(op.stamp, op.epoch)
	if err == nil && x.Cost() > b.l.p.cfg.MaxTxnOps {
		err = rpctypes.ErrGRPCTooManyOps
	}
	if err != nil {
		b.drop(op, err)
		return
	}
	b.exclusive, b.alone = x, op
	b.giveUp(b.l.index, b.surrender...) // An exclusive operation is sent alone.
	b.surrender = nil
}

// drop removes an operation from the batch and abandons its stamp. If err is
// translate.ErrStale, the operation is queued for a new stamp. Otherwise it
// fails with err.
func (b *flight) drop(op *Op, err error) {
	l := b.l
	var abandoned []Stamp
	l.mu.Lock()
	l.order.freeKeys(op)
	if errors.Is(err, translate.ErrStale) {
		abandoned = l.requeueLocked([]*Op{op})
	} else {
		abandoned = l.unstampLocked([]*Op{op})
		op.finish(Result{Err: err})
	}
	l.mu.Unlock()
	l.p.surrender(l.index, abandoned...)
	syncutil.Wake(l.wakeStamp)
}
