package commit

import (
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// flight is one member transaction: a batch with surrendered stamps, or one exclusive operation.
type flight struct {
	l         *lane
	epoch     int64
	ops       []built
	surrender []int64
	looks     looks
	exclusive *translate.Exclusive
	alone     *Op       // the exclusive operation
	parts     [][]built // of a batch that the server refused: what is still to be sent, last first

	departed    time.Time
	light       bool          // it carries only marks of surrendered stamps: nothing waits for it
	late        *time.Timer   // see watch
	lateHandled chan struct{} // closed when the lane knows

	stalled bool // guarded by the lane's lock
}

// built is an operation with its part of a flight's request.
type built struct {
	*Op
	guarded *translate.Guarded
}

// sendLoop schedules flights and sends them, until the lane is closed and empty.
func (l *lane) sendLoop() {
	defer l.p.wg.Done()
	for {
		f := l.schedule()
		if f == nil {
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
		l.p.wg.Go(f.fly)
		syncutil.Wake(l.wakeStamp)
	}
}

// empty reports whether a closed lane has nothing left to carry; carry accepts nothing from then on.
func (l *lane) empty() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.done = l.done || l.closed && !l.stamping && l.flights == 0 && len(l.surrendered) == 0
	return l.done
}

// schedule picks what can travel now and builds its flight. Nil: nothing can, until the lane is woken.
func (l *lane) schedule() *flight {
	for {
		f, picked := l.pick()
		if f == nil {
			return nil
		}
		waits := f.build(picked)
		if l.launch(f) {
			return f
		}
		syncutil.Wake(l.wakeStamp) // an exclusive operation may have waited for this
		if waits {
			return nil // for the landing of the flight that holds a slot clock it needs
		}
	}
}

// launch puts a flight that was built into the air. False: there is nothing in it.
func (l *lane) launch(f *flight) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	f.light = len(f.ops) == 0 && f.exclusive == nil
	switch {
	case f.light && len(f.surrender) == 0:
		l.flights, l.laden = l.flights-1, l.laden-1
		return false
	case f.light:
		l.laden--
	}
	f.departed = time.Now()
	l.p.flying.Add(1)
	return true
}

// pick takes the operations of the next flight off the stamped ones, in the order of their stamps: those that are ready and whose keys
// no other flight holds. It also picks operations whose callers have gone, which build ends.
func (l *lane) pick() (*flight, []*Op) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.policy.unseen {
		l.policy.unseen = false
		syncutil.Wake(l.wakeStamp) // it waits while something is about to leave
	}
	if l.stalled > 0 || len(l.stamped)+len(l.surrendered) == 0 || l.delayBatchLocked() {
		return nil, nil
	}
	f := &flight{l: l}
	var size int // bytes
	room := l.maxOps()
	picked := make([]*Op, 0, len(l.stamped))
	var waiting map[keyHash]struct{} // keys of operations that stay: later operations on these keys stay as well
	rest := l.stamped[:0]
	for _, op := range l.stamped {
		if len(picked) < room && (size == 0 || size+op.Size <= l.p.cfg.MaxBytes) && (f.epoch == 0 || f.epoch == op.epoch) && (op.ready() || op.ctx.Err() != nil) && l.order.keysFree(op, waiting) {
			f.epoch = op.epoch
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
	if f.epoch == 0 {
		f.epoch = l.p.cfg.Clock.Epoch()
	}
	f.surrender = l.takeSurrendered(f.epoch, maxSurrender)
	if len(picked)+len(f.surrender) == 0 {
		return nil, nil
	}
	l.flights, l.laden = l.flights+1, l.laden+1
	l.lookLocked(f)
	return f, picked
}

// lookLocked says whether a flight is to look for others that write.
func (l *lane) lookLocked(f *flight) {
	if f.looks = l.solitude.fly(l.flights == 1 && !l.policy.independent.Active()); f.looks.sole != nil {
		f.looks.sole.Passes, f.looks.sole.Canary = &l.passes, l.p.cfg.Canary != nil
	}
}

// takeSurrendered takes up to n of the epoch's surrendered stamps. It drops those of older epochs: they are dead by definition, and
// their marks could be mistaken for those of new stamps.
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

// overtaken is order.overtaken for an operation of the flight.
func (f *flight) overtaken(g *translate.Guarded) bool {
	f.l.mu.Lock()
	defer f.l.mu.Unlock()
	return f.l.order.overtaken(f.epoch, g)
}

// reserveSlots is order.reserveSlots for an operation of the flight.
func (f *flight) reserveSlots(g *translate.Guarded) bool {
	f.l.mu.Lock()
	defer f.l.mu.Unlock()
	return f.l.order.reserveSlots(f, g)
}

// putBack puts operations that found no place in a flight back at the head of the stamped ones. If the lane has stalled or closed
// meanwhile, they lose their stamps.
func (l *lane) putBack(ops []*Op) {
	var given []Stamp
	l.mu.Lock()
	for _, op := range ops {
		l.order.freeKeys(op)
	}
	if l.closed || l.stalled > 0 {
		given = l.requeueLocked(ops)
	} else {
		l.stamped = slices.Insert(l.stamped, 0, ops...)
	}
	l.mu.Unlock()
	l.p.surrender(l.index+1, given...)
}

// build makes the parts of the request for the picked operations. Operations that cannot travel go back or end. waits reports that some
// went back until another flight has landed.
func (f *flight) build(picked []*Op) (waits bool) {
	l, limit := f.l, f.l.p.cfg.MaxTxnOps
	f.ops = make([]built, 0, len(picked))
	costliest, shared := 0, 0 // shared counts the batch's translate.SharedClocks
	setters := map[int]int{}  // by slot, the operations that set its clock
	var back []*Op
	wanted := map[int]struct{}{} // slot clocks that the operations in back set: what needs one of these must not overtake them
	for i, op := range picked {
		if err := op.ctx.Err(); err != nil {
			f.drop(op, err)
			continue
		}
		if op.epoch < l.p.cfg.Clock.Epoch() {
			f.drop(op, translate.ErrStale)
			continue
		}
		if op.exclusive() {
			f.buildExclusive(op)
			continue
		}
		g, err := op.Build(op.stamp, i, f.looks.sole)
		if err != nil {
			f.drop(op, err)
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
			f.drop(op, rpctypes.ErrGRPCTooManyOps)
		case f.overtaken(g):
			f.drop(op, translate.ErrStale)
		case translate.Fits(len(f.ops)+1+shared+shares, c, limit) && disjoint(wanted, g.Below) && f.reserveSlots(g):
			costliest, shared = c, shared+shares
			for _, s := range g.Slots {
				setters[s]++
			}
			f.ops = append(f.ops, built{op, g})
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

func (f *flight) buildExclusive(op *Op) {
	x, err := op.Exclude(op.stamp, op.epoch)
	if err == nil && x.Cost() > f.l.p.cfg.MaxTxnOps {
		err = rpctypes.ErrGRPCTooManyOps
	}
	if err != nil {
		f.drop(op, err)
		return
	}
	f.exclusive, f.alone = x, op
	f.giveUp(f.l.index, f.surrender...) // it travels alone
	f.surrender = nil
}

// drop takes an operation off the flight and surrenders its stamp. With translate.ErrStale the operation gets a new one; any other
// error ends it.
func (f *flight) drop(op *Op, err error) {
	l := f.l
	var given []Stamp
	l.mu.Lock()
	l.order.freeKeys(op)
	if errors.Is(err, translate.ErrStale) {
		given = l.requeueLocked([]*Op{op})
	} else {
		given = l.unstampLocked([]*Op{op})
		op.finish(Result{Err: err})
	}
	l.mu.Unlock()
	l.p.surrender(l.index, given...)
	syncutil.Wake(l.wakeStamp)
}
