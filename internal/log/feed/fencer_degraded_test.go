package feed

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// An unresponsive member blocks W but not the other members. They close soon
// after the outage is detected, and from then on after the grace period, even
// for stamps that this process has in flight to that member.
func TestHealthyMembersCloseDuringOutage(t *testing.T) {
	for _, processes := range []int{1, 5} {
		synctest.Test(t, func(t *testing.T) {
			w := newFencerHarness(t, 4, processes)
			p := w.processes[0]
			p.holds = map[int64]bool{1: true}
			w.members[1].unavailable = true
			w.members[3].unavailable = true
			for _, p := range w.processes {
				p.f.Await(1, 1)
			}
			for _, p := range w.processes {
				require.Less(t, p.untilClosedOn(t, 0, 1)+p.untilClosedOn(t, 2, 1), 2*minMemberTimeout)
			}
			w.commit(2, 2)
			w.commit(0, 3)
			for _, p := range w.processes {
				require.LessOrEqual(t, p.untilClosedOn(t, 0, 3), 2*p.lag, "marks close it")
			}
			w.mu.Lock()
			w.raises = 0
			w.mu.Unlock()
			w.commit(0, 5)
			for _, p := range w.processes {
				require.Less(t, p.untilClosedOn(t, 0, 5)+p.untilClosedOn(t, 2, 5), MinGrace+maxJitter)
				require.Zero(t, p.Closed())
			}
			time.Sleep(time.Second)
			w.mu.Lock()
			require.LessOrEqual(t, w.raises, 2*2+2*processes, "including raises sent to unavailable members")
			p.holds = nil
			w.members[1].unavailable, w.members[3].unavailable = false, false
			w.mu.Unlock()
			w.untilClosed(t, 5)
		})
	}
}

// A member that is out of space responds, but may keep the log from starting or
// a transaction from finishing. Gaps on the other members still close.
func TestFullMemberDoesNotBlockOtherMembersGaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		p := w.processes[0]
		p.held, w.members[1].full = true, true
		w.commit(0, 2)
		require.Less(t, p.untilClosedOn(t, 0, 2), 2*minMemberTimeout)
		time.Sleep(5 * time.Second)
		w.mu.Lock()
		defer w.mu.Unlock()
		require.LessOrEqual(t, w.raises, 21)
	})
}

// An unavailable member is detected even if earlier slow commits have made the
// grace period long.
func TestUnavailableMemberIsDetectedWithinGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 2, 1)
		p := w.processes[0]
		synctest.Wait()
		p.f.grace.set(maxGrace)
		p.f.grace.quietSince = time.Now()
		w.members[1].unavailable = true
		p.f.Await(1, 1)
		time.Sleep(minMemberTimeout + maxMemberTimeout)
		require.True(t, p.f.Stuck())
		require.Equal(t, 1, p.stuck)
		require.Less(t, p.untilClosedOn(t, 0, 1), maxGrace)
	})
}

// If all members and streams are slow, no member counts as unavailable.
func TestUniformlySlowMembersAreNotFenced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFencerHarness(t, 3, 1)
		p := w.processes[0]
		w.rtt, p.lag = 400*time.Millisecond, 900*time.Millisecond
		w.commit(0, 1)
		p.f.Await(1, 1)
		w.untilClosed(t, 1)
		require.Zero(t, w.raises)
	})
}
