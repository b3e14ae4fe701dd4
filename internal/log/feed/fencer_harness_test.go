package feed

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// fencerHarness is a set of fake members and the processes that follow them.
type fencerHarness struct {
	slowReads atomic.Bool // each read of a fence times out

	mu        sync.Mutex
	members   []*fakeMember
	processes []*process
	rtt       time.Duration
	epoch     int64
	counted   counts
}

// counts holds the numbers of requests that the members have received.
type counts struct {
	reads    int
	raises   int
	raisesOn map[int]int // by member
	rejected int         // commits that a fence rejected
}

// fakeMember is a member whose revisions are the effects in its log.
type fakeMember struct {
	log         []effect
	fence       int64
	unavailable bool
	full        bool // rejects fences
}

// effect is a committed stamp, a rejected stamp or a fence.
type effect struct{ committed, rejected, fence int64 }

// process is one process's view of the members, delayed by lag.
type process struct {
	w        *fencerHarness
	f        *gapFencer
	lag      time.Duration
	pos      []int // by member
	fences   []int64
	seen     map[int64]bool
	closed   int64
	highest  int64
	wants    []bool        // by member, whether a watcher waits for its gaps
	late     bool          // the log has not begun any member
	held     bool          // W is blocked, and no fence helps
	holds    map[int64]int // members by stamp
	inEpoch  int64
	reaching *sync.Cond
}

func newFencerHarness(t *testing.T, members, processes int) *fencerHarness {
	w := &fencerHarness{rtt: 2 * time.Millisecond, epoch: 1, counted: counts{raisesOn: map[int]int{}}}
	for range members {
		w.members = append(w.members, &fakeMember{})
	}
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	for range processes {
		p := &process{w: w, lag: time.Millisecond, pos: make([]int, members), fences: make([]int64, members), seen: map[int64]bool{}, inEpoch: 1}
		p.wants = slices.Repeat([]bool{true}, members)
		p.reaching = sync.NewCond(&w.mu)
		p.f = newFencer(p, p, members, leastGrace)
		w.processes = append(w.processes, p)
		wg.Go(func() { p.f.Run(ctx) })
	}
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	return w
}

func (w *fencerHarness) request(ctx context.Context, m int, do func(c *fakeMember) member.Fence) (member.Fence, error) {
	time.Sleep(w.rtt / 2)
	w.mu.Lock()
	unavailable := w.members[m].unavailable
	var f member.Fence
	if !unavailable {
		f = do(w.members[m])
	}
	w.mu.Unlock()
	if unavailable {
		<-ctx.Done()
		return f, ctx.Err()
	}
	time.Sleep(w.rtt / 2)
	return f, nil
}

func (p *process) readFence(ctx context.Context, m int) (member.Fence, error) {
	w := p.w
	if w.slowReads.Load() {
		<-ctx.Done()
		return member.Fence{}, ctx.Err()
	}
	return w.request(ctx, m, func(c *fakeMember) member.Fence {
		w.counted.reads++
		return member.Fence{Epoch: w.epoch, Fence: c.fence, Rev: int64(len(c.log))}
	})
}

func (p *process) raiseFence(ctx context.Context, m int, epoch, rev int64) (member.Fence, error) {
	w, full := p.w, false
	f, err := w.request(ctx, m, func(c *fakeMember) member.Fence {
		w.counted.raises++
		w.counted.raisesOn[m]++
		if full = c.full; full {
			return member.Fence{}
		}
		raised := epoch == w.epoch && rev > c.fence
		if raised {
			c.fence = rev
			w.appendLocked(m, effect{fence: rev})
		}
		return member.Fence{Epoch: w.epoch, Fence: c.fence, Rev: int64(len(c.log)), Raised: raised}
	})
	if full {
		return f, errors.New("no space")
	}
	return f, err
}

// commit commits a stamp on a member, or marks it rejected if it is fenced.
func (w *fencerHarness) commit(m int, stamp int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	e := effect{committed: stamp}
	if w.members[m].fence >= stamp {
		e = effect{rejected: stamp}
		w.counted.rejected++
	}
	w.appendLocked(m, e)
}

func (w *fencerHarness) appendLocked(m int, e effect) {
	c := w.members[m]
	c.log = append(c.log, e)
	n := len(c.log)
	for _, p := range w.processes {
		time.AfterFunc(p.lag, func() { p.deliver(m, n) })
	}
}

// deliver advances the process's view of member m to revision n.
func (p *process) deliver(m, n int) {
	p.w.mu.Lock()
	marks := mergedlog.Marks{Lowest: math.MaxInt64, LowestFenced: math.MaxInt64}
	for ; p.pos[m] < n; p.pos[m]++ {
		e := p.w.members[m].log[p.pos[m]]
		p.highest = max(p.highest, e.committed, e.rejected)
		switch {
		case e.fence > 0:
			p.fences[m] = e.fence
		case e.rejected > 0:
			marks.Lowest, marks.LowestFenced = min(marks.Lowest, e.rejected), min(marks.LowestFenced, e.rejected)
			p.seen[e.rejected] = true
		default:
			marks.Lowest = min(marks.Lowest, e.committed)
			p.seen[e.committed] = true
		}
	}
	for !p.held && (p.seen[p.closed+1] || p.fencedLocked() > p.closed) {
		p.closed++
	}
	p.reaching.Broadcast()
	p.w.mu.Unlock()
	p.f.arrived(m, marks)
	p.f.Kick()
}

func (p *process) fencedLocked() int64 {
	low := p.fences[0]
	for _, f := range p.fences {
		low = min(low, f)
	}
	return low
}

func (p *process) WaitReached(ctx context.Context, m int, rev int64) error {
	stop := context.AfterFunc(ctx, p.reaching.Broadcast)
	defer stop()
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	for int64(p.pos[m]) < rev && ctx.Err() == nil {
		p.reaching.Wait()
	}
	return ctx.Err()
}

func (p *process) Highest() int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	return p.highest
}

func (p *process) Blocked() bool { return p.Highest() > p.Closed() }

func (p *process) Began(int) int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	if p.late {
		return 0
	}
	return 1
}

func (p *process) Position(m int) mergedlog.MemberState {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	return mergedlog.MemberState{Rev: int64(p.pos[m]), Fence: p.fences[m]}
}

func (p *process) epoch() int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	return p.inEpoch
}

func (p *process) syncEpoch(context.Context) { p.w.set(func() { p.inEpoch = p.w.epoch }) }

func (p *process) lowestHeld(m int, _, from int64) int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	lowest := int64(math.MaxInt64)
	for stamp, to := range p.holds {
		if to == m && stamp >= from {
			lowest = min(lowest, stamp)
		}
	}
	return lowest
}

func (p *process) wanted(m int, _ int64) bool {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	return p.wants[m]
}

func (*process) becameUneven() {}

func (*process) stalled(int64) {}

// takeCounts returns the counts since its last call. Attempts to raise a fence can outlast
// their gap, so a test must not read the counts without the lock.
func (w *fencerHarness) takeCounts() counts {
	w.mu.Lock()
	defer w.mu.Unlock()
	taken := w.counted
	w.counted = counts{raisesOn: map[int]int{}}
	return taken
}

// set runs f with the harness locked.
func (w *fencerHarness) set(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

func (p *process) Closed() int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	return p.closed
}

func (p *process) MissingOn(m int) int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	closed := max(p.closed, p.fences[m])
	for p.seen[closed+1] {
		closed++
	}
	return closed + 1
}

// untilClosedOn waits until a process has closed a stamp on a member, and
// returns how long that took.
func (p *process) untilClosedOn(t *testing.T, m int, stamp int64) time.Duration {
	begun := time.Now()
	for p.MissingOn(m) <= stamp {
		require.Less(t, time.Since(begun), 10*time.Second)
		time.Sleep(time.Millisecond)
	}
	return time.Since(begun)
}

// untilClosed waits until all processes have closed a stamp, and returns how
// long that took.
func (w *fencerHarness) untilClosed(t *testing.T, stamp int64) time.Duration {
	begun := time.Now()
	for _, p := range w.processes {
		for p.Closed() < stamp {
			require.Less(t, time.Since(begun), 10*time.Second)
			time.Sleep(time.Millisecond)
		}
	}
	return time.Since(begun)
}
