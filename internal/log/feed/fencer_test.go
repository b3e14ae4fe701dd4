package feed

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
)

// fencerHarness is a set of fake members and the processes that follow them.
type fencerHarness struct {
	mu        sync.Mutex
	members   []*fakeMember
	processes []*process
	rtt       time.Duration
	raises    int
	reads     int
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
	marks    uint64
	wanted   bool
	late     bool // the log has not begun any member
	held     bool // W is blocked, and no fence helps
	stuck    int  // calls of OnStuck
	holds    map[int64]bool
	reaching *sync.Cond
}

func newFencerHarness(t *testing.T, members, processes int) *fencerHarness {
	w := &fencerHarness{rtt: 2 * time.Millisecond}
	for range members {
		w.members = append(w.members, &fakeMember{})
	}
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	for range processes {
		p := &process{w: w, lag: time.Millisecond, pos: make([]int, members), fences: make([]int64, members), seen: map[int64]bool{}, wanted: true}
		p.reaching = sync.NewCond(&w.mu)
		cfg := fencerConfig{
			Log: p, Epoch: func() int64 { return 1 }, Sync: func(context.Context) {}, Holds: func(stamp int64) bool { return p.holds[stamp] },
			Wanted: func() bool { return p.wanted }, OnStuck: func() { p.stuck++ },
		}
		for m := range members {
			cfg.Members = append(cfg.Members, fencerMember{
				Read:  func(ctx context.Context) (member.Fence, error) { return w.readFence(ctx, m) },
				Raise: func(ctx context.Context, _, rev int64) (member.Fence, error) { return w.raise(ctx, m, rev) },
				WaitReached: func(ctx context.Context, rev int64) error {
					return p.waitReached(ctx, m, int(rev))
				},
				Position: func() int64 {
					w.mu.Lock()
					defer w.mu.Unlock()
					return int64(p.pos[m])
				},
			})
		}
		p.f = newFencer(cfg)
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

func (w *fencerHarness) readFence(ctx context.Context, m int) (member.Fence, error) {
	return w.request(ctx, m, func(c *fakeMember) member.Fence {
		w.reads++
		return member.Fence{Epoch: 1, Fence: c.fence, Rev: int64(len(c.log))}
	})
}

func (w *fencerHarness) raise(ctx context.Context, m int, rev int64) (member.Fence, error) {
	full := false
	f, err := w.request(ctx, m, func(c *fakeMember) member.Fence {
		w.raises++
		if full = c.full; full {
			return member.Fence{}
		}
		raised := rev > c.fence
		if raised {
			c.fence = rev
			w.appendLocked(m, effect{fence: rev})
		}
		return member.Fence{Epoch: 1, Fence: c.fence, Rev: int64(len(c.log)), Raised: raised}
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
	for ; p.pos[m] < n; p.pos[m]++ {
		e := p.w.members[m].log[p.pos[m]]
		p.highest = max(p.highest, e.committed, e.rejected)
		switch {
		case e.fence > 0:
			p.fences[m] = e.fence
		case e.rejected > 0:
			p.marks++
			p.seen[e.rejected] = true
		default:
			p.seen[e.committed] = true
		}
	}
	for !p.held && (p.seen[p.closed+1] || p.fencedLocked() > p.closed) {
		p.closed++
	}
	p.reaching.Broadcast()
	p.w.mu.Unlock()
	p.f.Kick()
}

func (p *process) fencedLocked() int64 {
	low := p.fences[0]
	for _, f := range p.fences {
		low = min(low, f)
	}
	return low
}

func (p *process) waitReached(ctx context.Context, m, rev int) error {
	stop := context.AfterFunc(ctx, p.reaching.Broadcast)
	defer stop()
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	for p.pos[m] < rev && ctx.Err() == nil {
		p.reaching.Wait()
	}
	return ctx.Err()
}

func (p *process) Gap() (missing, known int64, blocked bool) {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	if p.held {
		return 0, p.highest, p.highest > p.closed
	}
	return p.closed + 1, p.highest, p.highest > p.closed
}

func (p *process) Closed() int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	return p.closed
}

func (p *process) MissingOn(m int) int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	if p.late {
		return 1
	}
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

func (p *process) FencedUpTo() int64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	return p.fencedLocked()
}

func (p *process) FencedMarks() uint64 {
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	return p.marks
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

// A stamp that never commits is fenced soon after the grace period, with one
// raise per member.
func TestADeadStampIsFencedOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 3, 1)
		w.commit(1, 2)
		require.Less(t, w.untilClosed(t, 2), MinGrace+5*minJitter)
		require.Equal(t, 3, w.raises)
	})
}

// However many processes see a gap, few of them raise fences. A single process
// does not wait for others.
func TestFewProcessesRaiseEachFence(t *testing.T) {
	for _, n := range []int{1, 5, 50} {
		synctest.Test(t, func(t *testing.T) {
			w := newFencerHarness(t, 3, n)
			stamp := int64(0)
			gap := func() time.Duration {
				stamp += 2
				w.commit(int(stamp)%3, stamp)
				took := w.untilClosed(t, stamp)
				time.Sleep(quietPeriod)
				return took
			}
			for range 60 { // let the jitter adapt
				gap()
			}
			w.mu.Lock()
			w.raises, w.reads = 0, 0
			w.mu.Unlock()
			const gaps = 100
			var all time.Duration
			for range gaps {
				all += gap()
			}
			t.Logf("%d processes: %.1f raises, %.1f reads per gap, %v", n, float64(w.raises)/gaps, float64(w.reads)/gaps, all/gaps)
			require.LessOrEqual(t, w.raises, 2*3*gaps, "of %d processes", n)
			require.LessOrEqual(t, w.reads, 4*3*gaps, "of %d processes", n)
			require.Less(t, all/gaps, MinGrace+maxJitter)
			if n == 1 {
				require.Less(t, all/gaps, MinGrace+5*minJitter)
			}
		})
	}
}

// If commits slow down gradually, the grace period stays ahead of them and none
// is fenced.
func TestGracePeriodGrowsWithCommitLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 3)
		stamp := int64(0)
		longest := time.Duration(0)
		for delay := 2 * time.Millisecond; delay < time.Second; delay = delay * 5 / 4 {
			for range 3 {
				stamp += 2
				w.commit(0, stamp) // reveals the gap at stamp-1
				time.Sleep(delay)
				w.commit(1, stamp-1)
				w.untilClosed(t, stamp)
			}
			longest = delay
		}
		require.Zero(t, w.raises)
		require.Greater(t, w.processes[0].f.Grace(), longest)
		time.Sleep(10 * quietPeriod)
		w.processes[0].f.Kick()
		synctest.Wait()
		require.Equal(t, MinGrace, w.processes[0].f.Grace(), "after a quiet period")
	})
}

// Dead stamps say nothing about commit latency, so they do not extend the grace
// period.
func TestDeadStampsDoNotMakeTheGraceGrow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 2)
		for stamp := int64(2); stamp < 100; stamp += 2 {
			w.commit(0, stamp)
			w.untilClosed(t, stamp)
		}
		require.Equal(t, MinGrace, w.processes[0].f.Grace())
	})
}

// When a fence rejects a write, every process doubles its grace period. It
// halves again in quiet periods.
func TestFencedWritesDoubleGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 2)
		stamp := int64(0)
		for want := 2 * MinGrace; want < maxGrace; want *= 2 {
			stamp += 2
			w.commit(0, stamp)
			w.untilClosed(t, stamp)
			time.Sleep(w.processes[0].f.Grace())
			w.commit(1, stamp-1) // too late
			time.Sleep(2 * w.processes[0].lag)
			synctest.Wait()
			for _, p := range w.processes {
				require.Equal(t, want, p.f.Grace())
			}
		}
		time.Sleep(20 * quietPeriod)
		w.processes[0].f.Kick()
		synctest.Wait()
		require.Equal(t, MinGrace, w.processes[0].f.Grace())
	})
}

// A lagging process sees gaps that do not exist. It detects this, raises no
// fence, and does not consider any member unavailable.
func TestASlowProcessFencesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		p := w.processes[0]
		p.lag = 700 * time.Millisecond
		w.commit(0, 1)
		p.f.Await(1, 1)
		w.untilClosed(t, 1)
		require.Zero(t, w.raises)
		require.NotZero(t, w.reads)
	})
}

// If a member responds but the log does not show its new fence, the fencer does
// not repeat the raise in a tight loop.
func TestUnobservedRaiseIsRateLimited(t *testing.T) {
	for name, late := range map[string]bool{"its stream is stalled": false, "it has not begun": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newFencerHarness(t, 2, 1)
				p := w.processes[0]
				if p.late = late; !late {
					p.lag = time.Hour
				}
				w.members[1].unavailable = true
				p.f.Await(1, 1)
				time.Sleep(5 * time.Second)
				require.True(t, p.f.Stuck())
				w.mu.Lock()
				defer w.mu.Unlock()
				require.NotZero(t, w.raises)
				require.LessOrEqual(t, w.raises, 20)
			})
		})
	}
}

// If no caller in this process waits for a gap, the fencer leaves it to other
// processes for a while.
func TestGapWithoutWaitersIsFencedLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		w.processes[0].wanted = false
		w.commit(0, 2)
		took := w.untilClosed(t, 2)
		require.Greater(t, took, unwantedDelay)
		require.Less(t, took, unwantedDelay+MinGrace+recheckInterval+5*minJitter)
	})
}

func TestJitterDoublesWhileOtherProcessesAreFirst(t *testing.T) {
	j := jitter{limit: minJitter}
	requireWaits := func(limit time.Duration) {
		t.Helper()
		for range 100 {
			wait := j.wait()
			require.GreaterOrEqual(t, wait, limit/2)
			require.Less(t, wait, limit)
		}
	}
	for _, factor := range []time.Duration{2, 4, 8, 8} {
		j.gapFenced(false)
		requireWaits(factor * minJitter)
	}
	j.requested(time.Hour)
	for range 10 {
		j.gapFenced(false)
	}
	requireWaits(maxJitter)
	j.gapFenced(true)
	requireWaits(minJitter)
}

// One stall delays many writes at once. It must not raise the grace to its limit.
func TestOneStallDoublesTheGraceOnce(t *testing.T) {
	var g grace
	g.set(MinGrace)
	start := time.Now()
	for range 10 {
		g.committed(start, start.Add(time.Second))
	}
	require.Equal(t, 2*MinGrace, g.current())
}
