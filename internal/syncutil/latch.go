// Package latch orders the transactions across members of one process, first come first served, so that they do not meet each
// other's locks on the members: waiting here costs no request, and nobody is passed.
//
// Latches are taken in the order of members, and on a member in the order of slots, so that nobody waits in a circle.
package syncutil

import (
	"context"
	"math"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"
)

// LatchClaim is what somebody wants of a member: some slots, ascending; or, without slots, all of it.
type LatchClaim struct {
	Member int
	Slots  []int
}

// Latches has the latches of one process. It is safe for concurrent use.
type Latches struct {
	members []*semaphore.Weighted // a slot's holder has 1, the holder of all has everything

	mu    sync.Mutex
	slots map[slot]*slotLatch
	spare []*slotLatch // that nobody holds or waits for: at most as many as there are slots
}

type slot struct{ member, slot int }

// slotLatch is the queue at one slot.
type slotLatch struct {
	sem  *semaphore.Weighted
	refs int // holders and waiters; guarded by mu
}

const everything = math.MaxInt64

// NewLatches makes the latches for so many members.
func NewLatches(members int) *Latches {
	s := &Latches{slots: map[slot]*slotLatch{}}
	for range members {
		s.members = append(s.members, semaphore.NewWeighted(everything))
	}
	return s
}

// LatchGuard is what somebody has taken. It is released claim by claim, or all at once. Releasing what was released does nothing.
// It is safe for concurrent use. A nil Held has nothing.
type LatchGuard struct {
	set    *Latches
	claims []heldClaim
}

// heldClaim is a claim whose member was taken, and so many of its slots.
type heldClaim struct {
	LatchClaim
	taken    int
	released atomic.Bool
}

// weight is how much of its member a claim takes.
func (c LatchClaim) weight() int64 {
	if len(c.Slots) == 0 {
		return everything
	}
	return 1
}

// Release releases all that is left.
func (h *LatchGuard) Release() {
	if h == nil {
		return
	}
	for i := range h.claims {
		h.ReleaseClaim(i)
	}
}

// ReleaseClaim releases one of the claims that were taken, by its index.
func (h *LatchGuard) ReleaseClaim(claim int) {
	if h == nil || h.claims[claim].released.Swap(true) {
		return
	}
	c := &h.claims[claim]
	h.set.members[c.Member].Release(c.weight())
	for _, number := range c.Slots[:c.taken] {
		h.set.leave(slot{c.Member, number}, true)
	}
}

// Busy reports whether somebody has a slot, or waits for it. Those who have the whole member do not count.
func (s *Latches) Busy(member, number int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.slots[slot{member, number}] != nil
}

// Acquire waits for all claims, which are in the order of members and must not change. On error nothing is taken.
func (s *Latches) Acquire(ctx context.Context, claims []LatchClaim) (*LatchGuard, error) {
	h := &LatchGuard{set: s, claims: make([]heldClaim, 0, len(claims))}
	for _, c := range claims {
		if err := h.acquire(ctx, c); err != nil {
			h.Release()
			return nil, err
		}
	}
	return h, nil
}

// acquire takes one more claim, or on error a part of it.
func (h *LatchGuard) acquire(ctx context.Context, c LatchClaim) error {
	if err := h.set.members[c.Member].Acquire(ctx, c.weight()); err != nil {
		return err
	}
	h.claims = append(h.claims, heldClaim{LatchClaim: c})
	for _, number := range c.Slots {
		at := slot{c.Member, number}
		if err := h.set.join(at).Acquire(ctx, 1); err != nil {
			h.set.leave(at, false)
			return err
		}
		h.claims[len(h.claims)-1].taken++
	}
	return nil
}

// join makes the caller a holder or waiter of a slot's latch, until it leaves.
func (s *Latches) join(at slot) *semaphore.Weighted {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.slots[at]
	if l == nil {
		if n := len(s.spare); n > 0 {
			l, s.spare = s.spare[n-1], s.spare[:n-1]
		} else {
			l = &slotLatch{sem: semaphore.NewWeighted(1)}
		}
		s.slots[at] = l
	}
	l.refs++
	return l.sem
}

func (s *Latches) leave(at slot, holder bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.slots[at]
	if holder {
		l.sem.Release(1)
	}
	if l.refs--; l.refs == 0 {
		delete(s.slots, at)
		s.spare = append(s.spare, l)
	}
}
