package feed

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// oneFence is the most that a lone process needs to fence a quick member in the
// harness: the grace period, the jitter, a read, a raise, and the stream's lag.
var oneFence = leastGrace + minJitter + 8*time.Millisecond

// A stamp that never commits is fenced soon after the grace period, with one
// raise per member.
func TestADeadStampIsFencedOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 3, 1)
		w.commit(1, 2)
		require.Less(t, w.untilClosed(t, 2), oneFence)
		require.Equal(t, 3, w.takeCounts().raises)
	})
}

// However many processes see a gap, few of them raise fences.
func TestFewProcessesRaiseEachFence(t *testing.T) {
	for _, n := range []int{1, 5, 50} {
		synctest.Test(t, func(t *testing.T) {
			w := newFencerHarness(t, 3, n)
			stamp := int64(0)
			gaps := func(count int) (longest time.Duration) {
				for range count {
					stamp += 2
					w.commit(int(stamp)%3, stamp)
					longest = max(longest, w.untilClosed(t, stamp))
					time.Sleep(time.Second)
				}
				return longest
			}
			gaps(60) // let the jitter adapt
			w.takeCounts()
			const count = 100
			require.Less(t, gaps(count), oneFence+jitterRoundTrips*w.rtt, "of %d processes", n)
			got := w.takeCounts()
			require.LessOrEqual(t, got.raises, 2*3*count, "of %d processes", n)
			require.LessOrEqual(t, got.reads, 4*3*count, "of %d processes", n)
		})
	}
}

// A slow member's stamps close on the quick one long before they commit, and
// none of them is rejected once its grace period has adapted.
func TestASlowMemberDelaysOnlyItself(t *testing.T) {
	const quick, slow = 0, 1
	for _, processes := range []int{1, 5} {
		synctest.Test(t, func(t *testing.T) {
			w := newFencerHarness(t, 2, processes)
			stamp := int64(0)
			round := func() {
				stamp += 2
				commitAt := time.Now().Add(time.Second)
				w.commit(quick, stamp)
				for _, p := range w.processes {
					require.Less(t, p.untilClosedOn(t, quick, stamp), oneFence+jitterRoundTrips*w.rtt)
				}
				time.Sleep(time.Until(commitAt))
				w.commit(slow, stamp-1)
				w.untilClosed(t, stamp)
				time.Sleep(w.rtt)
			}
			round()
			w.takeCounts()
			for range 20 {
				round()
			}
			got := w.takeCounts()
			require.Zero(t, got.rejected)
			require.Zero(t, got.raisesOn[slow])
			p := w.processes[0]
			require.Equal(t, leastGrace, p.f.graceOf(quick))
			require.Greater(t, p.f.graceOf(slow), time.Second)
			require.True(t, p.f.Uneven())

			time.Sleep(2 * time.Minute)
			require.Equal(t, leastGrace, p.f.graceOf(slow), "after a quiet period")
			require.False(t, p.f.Uneven())
		})
	}
}

// If commits slow down gradually, the grace period stays ahead of them and none
// is fenced.
func TestGracePeriodGrowsWithCommitLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 3)
		stamp := int64(0)
		for delay := 2 * time.Millisecond; delay < time.Second; delay += delay / 30 {
			stamp += 2
			w.commit(0, stamp) // reveals the gap at stamp-1
			time.Sleep(delay)
			w.commit(1, stamp-1)
			w.untilClosed(t, stamp)
		}
		require.Zero(t, w.takeCounts().raisesOn[1])
	})
}

// A member that has recovered from a stall soon closes another member's gaps as
// quickly as before.
func TestGraceRecoversWithQuickMarks(t *testing.T) {
	var g grace
	now := time.Now()
	g.observe(now, time.Minute, 0)
	require.Less(t, g.period(now, leastGrace), 2*freeLateness, "one late mark may be a pause of this process")
	g.observe(now, time.Minute, time.Minute)
	require.Equal(t, maxGrace, g.period(now, leastGrace))
	for range 100 {
		now = now.Add(5 * time.Millisecond)
		g.observe(now, time.Millisecond, 0)
	}
	require.Less(t, g.period(now, leastGrace), 2*leastGrace)
}

// Other writers' quick marks shorten the grace period only after a fenced writer's retry was due.
func TestGraceLastsUntilAFencedWriterHasRetried(t *testing.T) {
	for _, late := range []time.Duration{20 * time.Millisecond, 150 * time.Millisecond, time.Second, 1900 * time.Millisecond} {
		var g grace
		now := time.Now()
		quickMarksFor := func(d time.Duration) {
			for end := now.Add(d); now.Before(end); now = now.Add(time.Millisecond) {
				g.observe(now, time.Millisecond, 0)
			}
		}
		g.observe(now, late, late)
		quickMarksFor(min(8*late, 8*time.Second))
		require.Greater(t, g.period(now, leastGrace), late)
		quickMarksFor(200 * time.Millisecond)
		require.Less(t, g.period(now, leastGrace), 2*leastGrace)
	}
}

// Range deletes raise the fence too, so quick writers may be fenced without a pause.
func TestQuickFencedWritersKeepNoLongGracePeriod(t *testing.T) {
	var g grace
	now := time.Now()
	g.observe(now, time.Second, time.Second)
	for end := now.Add(9 * time.Second); now.Before(end); now = now.Add(5 * time.Millisecond) {
		g.observe(now, time.Millisecond, time.Millisecond)
	}
	require.Less(t, g.period(now, leastGrace), 2*leastGrace)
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
		require.Equal(t, leastGrace, w.processes[0].f.graceOf(0))
	})
}

// A distant writer that is fenced off gets through when it tries again, though
// it needs a round trip for its new stamp first.
func TestFencedWriterGetsThroughNextTime(t *testing.T) {
	for _, delay := range []time.Duration{20 * time.Millisecond, 150 * time.Millisecond, time.Second} {
		synctest.Test(t, func(t *testing.T) {
			w := newFencerHarness(t, 2, 2)
			for stamp := int64(2); stamp <= 4; stamp += 2 {
				w.commit(0, stamp)
				time.Sleep(delay)
				w.commit(1, stamp-1)
				time.Sleep(delay)
			}
			require.Equal(t, 1, w.takeCounts().rejected)
		})
	}
}

// The fencer stays below the stamps that its process is sending to the member,
// and ignores those that are bound for another.
func TestOwnStampsAreNotFenced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		p := w.processes[0]
		w.set(func() { p.holds = map[int64]int{2: 1, 4: 0} })
		p.f.Await(1, 5, nil)
		time.Sleep(time.Minute)
		require.Equal(t, []int64{3, 1}, []int64{p.Position(0).Fence, p.Position(1).Fence})
		w.set(func() { p.holds = nil })
		require.Less(t, w.untilClosed(t, 5), maxRecheck+oneFence)
	})
}

// A reading of an earlier epoch may be above the rebuilt clock. A fence there
// would close revisions that are not allocated yet.
func TestNoFenceAtAReadingOfAnotherEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		p := w.processes[0]
		w.set(func() { w.epoch = 2 })
		p.f.Await(1, 100, nil)
		time.Sleep(time.Second)
		require.Equal(t, int64(2), p.epoch())
		p.f.Await(1, 200, nil)
		p.f.Await(2, 3, nil)
		time.Sleep(time.Minute)
		require.Equal(t, []int64{3, 3}, []int64{p.Position(0).Fence, p.Position(1).Fence})
	})
}

// A lagging process sees gaps that do not exist. It detects this and raises no
// fence, even if requests take longer than their first timeout.
func TestASlowProcessFencesNothing(t *testing.T) {
	for _, rtt := range []time.Duration{2 * time.Millisecond, 400 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			w := newFencerHarness(t, 1, 1)
			p := w.processes[0]
			w.rtt, p.lag = rtt, 900*time.Millisecond
			w.commit(0, 1)
			p.f.Await(1, 1, nil)
			w.untilClosed(t, 1)
			got := w.takeCounts()
			require.Zero(t, got.raises)
			require.NotZero(t, got.reads)
			p.f.Await(1, 2, nil) // a real gap
			w.untilClosed(t, 2)
		})
	}
}

// If a member responds but the log does not show its new fence, the fencer does
// not repeat the raise in a tight loop.
func TestUnobservedRaiseIsRateLimited(t *testing.T) {
	for name, late := range map[string]bool{"its stream is stalled": false, "it has not begun": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newFencerHarness(t, 1, 1)
				p := w.processes[0]
				w.set(func() { p.late, p.lag = late, time.Hour })
				p.f.Await(1, 1, nil)
				time.Sleep(5 * time.Second)
				require.LessOrEqual(t, w.takeCounts().raises, 1)
			})
		})
	}
}

// A member is fenced early only if something in this process waits for it.
func TestGapWithoutWaitersIsFencedLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		p := w.processes[0]
		w.set(func() { clear(p.wants) })
		w.commit(0, 2)
		p.f.Await(1, 2, []int{0})
		require.Less(t, p.untilClosedOn(t, 0, 2), oneFence)
		require.InDelta(t, unwantedDelay, w.untilClosed(t, 2), float64(maxRecheck+oneFence))
	})
}

// An unresponsive member blocks W but never the other members, even for stamps
// that this process has in flight to it.
func TestHealthyMembersCloseDuringOutage(t *testing.T) {
	for _, processes := range []int{1, 5} {
		synctest.Test(t, func(t *testing.T) {
			w := newFencerHarness(t, 4, processes)
			p := w.processes[0]
			w.set(func() {
				p.holds = map[int64]int{1: 1}
				w.members[1].unavailable, w.members[3].unavailable = true, true
			})
			for _, p := range w.processes {
				p.f.Await(1, 1, nil)
			}
			for _, p := range w.processes {
				require.Less(t, p.untilClosedOn(t, 0, 1)+p.untilClosedOn(t, 2, 1), oneFence)
			}
			w.commit(2, 2)
			w.commit(0, 3)
			for _, p := range w.processes {
				require.LessOrEqual(t, p.untilClosedOn(t, 0, 3), 2*p.lag, "marks close it")
			}
			time.Sleep(time.Minute)
			for _, p := range w.processes {
				require.Zero(t, p.Closed())
				require.True(t, p.f.Uneven())
			}
			w.set(func() {
				p.holds = nil
				w.members[1].unavailable, w.members[3].unavailable = false, false
			})
			require.Less(t, w.untilClosed(t, 3), 3*maxMemberTimeout)
		})
	}
}

// A member whose reads always time out gets its fence, but not after the first timeout.
func TestGapsCloseWhileReadsTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 1, 1)
		p := w.processes[0]
		w.slowReads.Store(true)
		w.commit(0, 2)
		p.f.Await(1, 2, nil)
		time.Sleep(maxMemberTimeout)
		require.Zero(t, p.Closed())
		time.Sleep(5 * maxMemberTimeout)
		require.EqualValues(t, 2, p.Closed())
	})
}

// A member that is out of space responds, but may keep the log from starting or
// a transaction from finishing. Gaps on the other members still close.
func TestFullMemberDoesNotBlockOtherMembersGaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		p := w.processes[0]
		w.set(func() { p.held, w.members[1].full = true, true })
		w.commit(0, 2)
		require.Less(t, p.untilClosedOn(t, 0, 2), oneFence)
		time.Sleep(20 * retryInterval)
		require.LessOrEqual(t, w.takeCounts().raisesOn[1], 21)
	})
}

// W can wait for a slow member's part of a transaction while marks alone close
// another member. No fence is above W then, yet watchers must not wait.
func TestUnevenWithoutAFence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		p := w.processes[0]
		w.set(func() { p.held = true })
		w.commit(0, 1)
		time.Sleep(oneFence)
		require.True(t, p.f.Uneven())
		require.Zero(t, w.takeCounts().raises)
	})
}
