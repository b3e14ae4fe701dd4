package mergedlog

import (
	"bytes"
	"cmp"
	"container/heap"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// partials are the transactions of several parts of which some were seen, but not all.
type partials struct {
	byStamp map[int64]*partial
	order   stampHeap // those in byStamp, and some that were; the first is
}

type partial struct {
	of      []format.PartCount
	seen    []bool // by index
	missing int
	evs     []Event
}

// add takes a part's events. It returns nil until all parts were seen, and then the events of all of them in the order of
// the transaction's operations; empty, but not nil, if there are none.
func (ps *partials) add(stamp int64, part format.Part, evs []Event) []Event {
	p := ps.byStamp[stamp]
	if p == nil {
		of := part.Of()
		p = &partial{of: slices.Clone(part.Shares), seen: make([]bool, of), missing: of, evs: make([]Event, 0, len(evs)+len(part.Shares)-1)}
		if ps.byStamp == nil {
			ps.byStamp = map[int64]*partial{}
		}
		ps.byStamp[stamp] = p
		heap.Push(&ps.order, stamp)
	}
	if part.Index < len(p.seen) && !p.seen[part.Index] {
		p.seen[part.Index] = true
		p.missing--
		p.evs = append(p.evs, evs...)
	}
	if p.missing > 0 {
		return nil
	}
	ps.remove(stamp)
	slices.SortStableFunc(p.evs, func(a, b Event) int { return byOrder(&a, &b) })
	fromBefore(len(p.evs), func(i int) *Event { return &p.evs[i] })
	return p.evs
}

// byOrder compares events of one stamp that were read from several members: as etcd has them, in the order of the
// operations, and those of a range delete by key.
func byOrder(a, b *Event) int {
	return cmp.Or(cmp.Compare(a.Order, b.Order), bytes.Compare(a.Kv.Key, b.Kv.Key))
}

// JoinParts makes of the events of one stamp, read from several members or several revisions of one, those that a log releases.
// It changes them.
func JoinParts(evs []*Event) {
	slices.SortStableFunc(evs, byOrder)
	fromBefore(len(evs), func(i int) *Event { return evs[i] })
}

// EachStamp calls f with the events of each stamp, in order, joined where they come from several members or revisions. evs is the caller's
// own, and so are the events that a log did not have. It stops with f's error.
func EachStamp(evs []*Event, f func(evs []*Event) error) error {
	for len(evs) > 0 {
		n, several := 1, false
		for n < len(evs) && evs[n].Rev == evs[0].Rev {
			several = several || evs[n].Member != evs[0].Member || evs[n].MemberRev != evs[0].MemberRev
			n++
		}
		stamp := evs[:n:n]
		if several {
			for i, e := range stamp { // the log's do not change
				own := *e
				stamp[i] = &own
			}
			JoinParts(stamp)
		}
		if err := f(stamp); err != nil {
			return err
		}
		evs = evs[n:]
	}
	return nil
}

// fromBefore gives deletes of keys that the same transaction has put or deleted before the pair from before the transaction as
// the previous one, as etcd does. On the member, which takes such a transaction in several revisions, it is the one that was put.
func fromBefore(n int, at func(i int) *Event) {
	revs, several := map[int]int64{}, false
	for i := 0; i < n && !several; i++ {
		e := at(i)
		rev, seen := revs[e.Member]
		revs[e.Member], several = e.MemberRev, seen && rev != e.MemberRev
	}
	if !several {
		return
	}
	before := make(map[string]*Event, n)
	unread := false // some keys of a range were written before
	for i := range n {
		e := at(i)
		if e.Unread != nil && !e.Unread.Keys().Single() {
			unread = true
			continue
		}
		first, again := before[string(e.Kv.Key)]
		switch {
		case !again:
			before[string(e.Kv.Key)] = e
		case e.Type != mvccpb.Event_DELETE || e.Unread != nil:
		case unread || first.Unread != nil: // who reads it finds out
			e.Unread = &format.Name{Touch: format.TouchDelete, Op: e.Order, Key: e.Kv.Key}
			e.PrevKv = nil
		default:
			e.PrevKv = first.PrevKv
		}
	}
}

// lowestOn returns the lowest stamp above a given one of which parts of a member are missing, by its number; forever if there is none.
func (ps *partials) lowestOn(member int, above int64) int64 {
	lowest := int64(forever)
	for _, stamp := range ps.order { // low ones come early, so that few are looked up
		if stamp > above && stamp < lowest && ps.byStamp[stamp] != nil && !ps.seenOn(stamp, member) {
			lowest = stamp
		}
	}
	return lowest
}

// seenOn reports whether parts of a stamp were seen, but not all, and whether all those of a member were, by its number.
func (ps *partials) seenOn(stamp int64, member int) bool {
	p := ps.byStamp[stamp]
	if p == nil {
		return false
	}
	first := 0
	for _, s := range p.of {
		if s.Member == member && slices.Contains(p.seen[first:first+s.Parts], false) {
			return false
		}
		first += s.Parts
	}
	return true
}

func (ps *partials) remove(stamp int64) {
	delete(ps.byStamp, stamp)
	for len(ps.order) > 0 {
		if _, open := ps.byStamp[ps.order[0]]; open {
			return
		}
		heap.Pop(&ps.order)
	}
}

// lowest returns the lowest stamp of which parts are missing; forever if there is none.
func (ps *partials) lowest() int64 {
	if len(ps.order) == 0 {
		return forever
	}
	return ps.order[0]
}

// Partial returns the lowest stamp of a transaction of which some parts were seen, but not all, and the number of the member that its decision is
// on; 0: there is none.
func (l *Log) Partial() (stamp int64, primary int) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if stamp = l.partials.lowest(); stamp == forever {
		return 0, 0
	}
	return stamp, l.partials.byStamp[stamp].of[0].Member
}

// drop forgets the stamps up to c.
func (ps *partials) drop(c int64) {
	for stamp := ps.lowest(); stamp <= c; stamp = ps.lowest() {
		ps.remove(stamp)
	}
}

// stampHeap is a heap of stamps, lowest first.
type stampHeap []int64

// Len, Less, Swap, Push and Pop implement heap.Interface.
func (h stampHeap) Len() int           { return len(h) }
func (h stampHeap) Less(i, j int) bool { return h[i] < h[j] }
func (h stampHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }

// Push implements heap.Interface.
func (h *stampHeap) Push(x any) { *h = append(*h, x.(int64)) }

// Pop implements heap.Interface.
func (h *stampHeap) Pop() any {
	last := len(*h) - 1
	x := (*h)[last]
	*h = (*h)[:last]
	return x
}
