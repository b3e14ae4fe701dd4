package feed

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A member that does not answer holds up the closed revision, and no other member: these are closed soon after it was found to be away, and
// then after the grace, also for stamps that this process itself has on their way to it.
func TestMembersThatAreWellGoOn(t *testing.T) {
	for _, processes := range []int{1, 5} {
		synctest.Test(t, func(t *testing.T) {
			w := newFencerWorld(t, 4, processes)
			p := w.processes[0]
			p.holds = map[int64]bool{1: true}
			w.members[1].away = true
			w.members[3].away = true
			for _, p := range w.processes {
				p.f.Await(1, 1)
			}
			for _, p := range w.processes {
				require.Less(t, p.untilClosedOn(t, 0, 1)+p.untilClosedOn(t, 2, 1), 2*minMemberTimeout)
			}
			w.land(2, 2)
			w.land(0, 3)
			for _, p := range w.processes {
				require.LessOrEqual(t, p.untilClosedOn(t, 0, 3), 2*p.lag, "marks close it")
			}
			w.mu.Lock()
			w.raises = 0
			w.mu.Unlock()
			w.land(0, 5)
			for _, p := range w.processes {
				require.Less(t, p.untilClosedOn(t, 0, 5)+p.untilClosedOn(t, 2, 5), MinGrace+maxJitter)
				require.Zero(t, p.Closed())
			}
			time.Sleep(time.Second)
			w.mu.Lock()
			require.LessOrEqual(t, w.raises, 2*2+2*processes, "those away are asked as well")
			p.holds = nil
			w.members[1].away, w.members[3].away = false, false
			w.mu.Unlock()
			w.untilClosed(t, 5)
		})
	}
}

// A member without space answers, but may keep the log from starting, or a transaction from being finished. That holds up no gaps of others.
func TestWhatNoFenceEndsHoldsUpNoGaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerWorld(t, 2, 1)
		p := w.processes[0]
		p.held, w.members[1].full = true, true
		w.land(0, 2)
		require.Less(t, p.untilClosedOn(t, 0, 2), 2*minMemberTimeout)
		time.Sleep(5 * time.Second)
		w.mu.Lock()
		defer w.mu.Unlock()
		require.LessOrEqual(t, w.raises, 21)
	})
}

// A member that is away is found though no gap is overdue for long, because landings were slow before.
func TestMembersThatAreAwayAreFoundWithinTheGrace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerWorld(t, 2, 1)
		p := w.processes[0]
		synctest.Wait()
		p.f.grace.set(maxGrace)
		p.f.grace.quietSince = time.Now()
		w.members[1].away = true
		p.f.Await(1, 1)
		time.Sleep(minMemberTimeout + maxMemberTimeout)
		require.True(t, p.f.Stuck())
		require.Equal(t, 1, p.stuck)
		require.Less(t, p.untilClosedOn(t, 0, 1), maxGrace)
	})
}

// Where all members are slow to answer, and their streams to deliver, none is away.
func TestASlowMachineHasNoMemberAway(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerWorld(t, 3, 1)
		p := w.processes[0]
		w.rtt, p.lag = 400*time.Millisecond, 900*time.Millisecond
		w.land(0, 1)
		p.f.Await(1, 1)
		w.untilClosed(t, 1)
		require.Zero(t, w.raises)
	})
}
