package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/lifetime"
	"github.com/metaetcd/metaetcd/internal/translate"
)

// Rider is a part of a transaction that is decided, on its way to a member. It travels with the next flight there. It gets no stamp, for it has
// one, and no fence is in its way. Whatever keeps the flight from landing, its owner has to bring it there by itself.
type Rider struct {
	Part *translate.Guarded
	Size int // bytes, about
	// Awaited says that another transaction waits for its slots already, which speaks against lingering.
	Awaited bool
	// Over is told, once, the member's revision that the part has landed in; 0: it may have, or may yet. It must not wait, nor use the pipeline.
	Over func(rev int64)

	tired bool // see Alight; guarded by the lane's lock
}

// Ride brings a part to a member, with what else goes there.
func (p *Pipeline) Ride(member int, r *Rider) {
	l := p.lanes[member]
	l.mu.Lock()
	works := !l.closed && l.stalled == 0
	if works {
		l.riders = append(l.riders, r)
	}
	l.mu.Unlock()
	if !works {
		r.Over(0)
		return
	}
	lifetime.Wake(l.wakeSend)
}

// Reached returns a revision that a member has reached, for translate.Guarded.After.
func (p *Pipeline) Reached(member int) int64 {
	l := p.lanes[member]
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.solitude.high
}

// Alight takes a part off its lane, unless it has left with a flight.
func (p *Pipeline) Alight(member int, r *Rider) {
	l := p.lanes[member]
	l.mu.Lock()
	r.tired = true
	i := slices.Index(l.riders, r)
	if i >= 0 {
		l.riders = slices.Concat(l.riders[:i], l.riders[i+1:])
	}
	l.mu.Unlock()
	if i >= 0 {
		r.Over(0)
	}
}

// ridersLocked takes the next ones off the lane, for a flight that has so many bytes. They get half of one at least: who waits for them lets nobody
// else have its keys. In an empty one, the first may have any size.
func (l *lane) ridersLocked(bytes int) (taken []*Rider, size int) {
	n, most := 0, max(l.maxOps()/2, 1, l.maxOps()-len(l.stamped))
	for n < min(len(l.riders), most) && (bytes+size == 0 || bytes+size+l.riders[n].Size <= l.p.cfg.MaxBytes/2) {
		size += l.riders[n].Size
		n++
	}
	taken = l.riders[:n:n]
	l.riders = l.riders[n:]
	return taken, size
}

// board adds the flight's riders to its first request, as many as fit. They need one whose operations land together.
func (f *flight) board(b *translate.Batch) (aboard []*Rider) {
	all := f.riders
	if f.riders = nil; len(all) == 0 {
		return nil
	}
	if !b.Together && len(b.Ops) > 0 {
		arrived(all, 0)
		return nil
	}
	n := 0
	for b.Together = true; n < len(all); n++ {
		b.Riders = append(b.Riders, all[n].Part)
		if !b.CanTogether(f.l.p.cfg.MaxTxnOps) && len(b.Ops)+n > 0 {
			b.Riders = b.Riders[:n]
			break
		}
	}
	f.l.takeRiders(all[n:])
	return all[:n]
}

// takeRiders takes back those that did not fit into a flight.
func (l *lane) takeRiders(rs []*Rider) {
	if len(rs) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	gone := func(r *Rider) bool { return r.tired || l.closed || l.stalled > 0 }
	for _, r := range rs {
		if gone(r) {
			r.Over(0)
		}
	}
	l.riders = slices.Concat(slices.DeleteFunc(slices.Clone(rs), gone), l.riders)
}

func arrived(rs []*Rider, rev int64) {
	for _, r := range rs {
		r.Over(rev)
	}
}
