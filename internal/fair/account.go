package fair

import (
	"container/heap"
	"container/list"
	"context"
	"sync"
	"time"
)

// This file has the bookkeeping of a Shares, whose mutex guards all of it.

// group is the flows that need the same members.
type group struct {
	members  Members
	held     int64
	accounts map[Client]*account
	line     line
	lastJoin uint64 // the turn of the account that joined the line last
	// holdTime is a moving average of how long their requests hold a share.
	holdTime time.Duration
}

// released records that a request has held its share for some time. The average rises
// faster than it falls, because a request that expires releases its share early.
func (g *group) released(after time.Duration) {
	if after > g.holdTime {
		g.holdTime += (after - g.holdTime) / 2
	} else {
		g.holdTime -= (g.holdTime - after) / 16
	}
}

// isLate reports whether a waiter would probably expire before it has finished, even
// if it got its share now. The answer must not depend on whether other waiters are
// late: callers that retry would then keep each other late, long after an outage has
// ended.
func (g *group) isLate(w *waiter, now time.Time) bool {
	return !w.deadline.IsZero() && w.deadline.Sub(now) < g.holdTime*3/2
}

// account is a flow that holds something or waits.
type account struct {
	group    *group
	client   Client
	held     int64
	borrowed int64 // the part of held that is a loan; see NewLimit

	timely, late list.List // of *waiter, oldest first
	position     int       // in the group's line, or notInLine
	turn         uint64    // when it joined the line, or last went to its end
}

const notInLine = -1

// Most requests find their flow idle. The pools save them all allocations.
var (
	idleGroups   = sync.Pool{New: func() any { return &group{accounts: map[Client]*account{}} }}
	idleAccounts = sync.Pool{New: func() any { return &account{position: notInLine} }}
)

// accountOf returns the account of a flow. The caller must pass it to update.
func (s *Shares) accountOf(f Flow) *account {
	g := s.groups[f.Members]
	if g == nil {
		g = idleGroups.Get().(*group)
		g.members = f.Members
		g.holdTime = 0
		s.groups[f.Members] = g
	}
	a := g.accounts[f.Client]
	if a == nil {
		a = idleAccounts.Get().(*account)
		a.group, a.client = g, f.Client
		g.accounts[f.Client] = a
	}
	return a
}

// update moves an account that has changed to its place in the line, and forgets
// it if it is idle.
func (s *Shares) update(a *account) {
	g, waits := a.group, a.next() != nil
	switch {
	case waits && a.position == notInLine:
		a.turn = s.nextTurn()
		g.lastJoin = a.turn
		heap.Push(&g.line, a)
	case waits:
		heap.Fix(&g.line, a.position)
	case a.position != notInLine:
		heap.Remove(&g.line, a.position)
	}
	if waits || a.held > 0 {
		return
	}
	delete(g.accounts, a.client)
	idleAccounts.Put(a)
	if len(g.accounts) == 0 {
		delete(s.groups, g.members)
		idleGroups.Put(g)
	}
}

func (s *Shares) nextTurn() uint64 {
	s.turns++
	return s.turns
}

// waiter is a request that waits for a share.
type waiter struct {
	n        int64
	deadline time.Time // may be zero
	queue    *list.List
	element  *list.Element
	granted  chan struct{} // closed when share is set
	share    Share
}

func (a *account) enqueue(ctx context.Context, n int64) *waiter {
	w := &waiter{n: n, granted: make(chan struct{})}
	w.deadline, _ = ctx.Deadline()
	w.join(&a.timely)
	return w
}

func (w *waiter) join(queue *list.List) { w.queue, w.element = queue, queue.PushBack(w) }

func (w *waiter) dequeue() { w.queue.Remove(w.element) }

// next returns the waiter that the account serves next, or nil. Of the late ones, the
// newest has the best chance.
func (a *account) next() *waiter {
	first := a.timely.Front()
	if first == nil {
		first = a.late.Back()
	}
	if first == nil {
		return nil
	}
	return first.Value.(*waiter)
}

// sortOutLate moves the boundary between the late waiters and the timely ones, in either
// direction.
func (a *account) sortOutLate(now time.Time) {
	for a.late.Len() > 0 {
		w := a.late.Back().Value.(*waiter)
		if a.group.isLate(w, now) {
			break
		}
		w.dequeue()
		w.join(&a.timely)
		a.timely.MoveToFront(w.element)
	}
	for !a.allLate() && a.group.isLate(a.next(), now) {
		w := a.next()
		w.dequeue()
		w.join(&a.late)
	}
}

func (a *account) allLate() bool { return a.timely.Len() == 0 }

// before reports whether a is served before b.
func (a *account) before(b *account) bool {
	if a.held != b.held {
		return a.held < b.held
	}
	return a.turn < b.turn
}

// deferLate moves the late waiters at the head of a line behind the others of their
// flow. A flow that has no others goes behind those that joined the line after it.
func (s *Shares) deferLate(g *group, now time.Time) {
	for len(g.line) > 0 {
		a := g.line[0]
		a.sortOutLate(now)
		if !a.allLate() || a.turn >= g.lastJoin {
			return
		}
		a.turn = s.nextTurn()
		heap.Fix(&g.line, 0)
	}
}

// line is a heap of the accounts that wait.
type line []*account

// Len implements heap.Interface.
func (l *line) Len() int { return len(*l) }

// Less implements heap.Interface.
func (l *line) Less(i, j int) bool { return (*l)[i].before((*l)[j]) }

// Swap implements heap.Interface.
func (l *line) Swap(i, j int) {
	all := *l
	all[i], all[j] = all[j], all[i]
	all[i].position, all[j].position = i, j
}

// Push implements heap.Interface.
func (l *line) Push(x any) {
	a := x.(*account)
	a.position = len(*l)
	*l = append(*l, a)
}

// Pop implements heap.Interface.
func (l *line) Pop() any {
	last := len(*l) - 1
	a := (*l)[last]
	(*l)[last] = nil
	*l = (*l)[:last]
	a.position = notInLine
	return a
}
