package lease

import (
	"context"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
)

func TestEndedLeasesWaitForAMemberAtNoCost(t *testing.T) {
	for _, fault := range []string{"down", "full"} {
		t.Run(fault, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const leases = 100
				w := newLeaseHarness(t, 2)
				members, flaky := flakyMembers(2)
				var full atomic.Bool
				var requests atomic.Int64 // to the healthy member, and to the other if it accepts them
				count := func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					requests.Add(1)
					return do()
				}
				l := w.open(count, flaky, w.fullMember(&full))
				w.follow(l)
				l.Run()
				for id := int64(1); id <= leases; id++ {
					granting(t, l)(id)
				}
				w.attach(0, "healthy", 1)
				w.attach(1, "waits", 1)
				synctest.Wait()
				idle := runtime.NumGoroutine()

				recoverMember := func() { full.Store(false) }
				if full.Store(fault == "full"); fault == "down" {
					members[1].hang()
					members[1].markUnavailable()
					recoverMember = members[1].heal
				}
				for _, g := range l.cache.all() {
					w.timers.expire(g.grant)
				}
				time.Sleep(time.Minute)
				require.Nil(t, w.members[0].Get("healthy"))
				before := requests.Load()
				members[0].hang() // A healthy member's stream breaks briefly.
				members[0].markUnavailable()
				members[0].heal()
				time.Sleep(5 * time.Minute)
				require.Equal(t, before, requests.Load())
				require.Less(t, runtime.NumGoroutine(), idle+leases/4)

				recoverMember()
				time.Sleep(2 * reapRetryDelay)
				require.Nil(t, w.members[1].Get("waits"))
				require.True(t, l.cache.Empty())
			})
		})
	}
}

// Only one of two processes cannot reach a member.
func TestLeasesThatAnotherProcessReapsDoNotStayParked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, flaky := flakyMembers(2)
		l := w.open(nil, flaky)
		w.follow(l)
		l.Run()
		members[1].hang()
		members[1].markUnavailable()
		id, _, err := l.Grant(t.Context(), 0, 60)
		require.NoError(t, err)
		w.timers.expire(l.cache.all()[0].grant)
		time.Sleep(time.Minute)
		scheduled := func() int {
			l.mu.Lock()
			defer l.mu.Unlock()
			return len(l.scheduled)
		}
		require.Equal(t, 1, scheduled())

		_, _ = w.open(nil).Revoke(t.Context(), id)
		require.Zero(t, w.records(id))
		time.Sleep(2 * reconcileInterval)
		require.Zero(t, scheduled())
	})
}

func TestABacklogOfLeasesTakesALimitedNumberOfGoroutines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 1)
		l := w.open(nil)
		var backlog []grant
		for id := int64(1); id <= 2*maxBacklogReaps; id++ {
			l.cache.Learn(0, 1, id, liveRecord(id, 60), true)
			backlog = append(backlog, grant{id, id})
		}
		idle := runtime.NumGoroutine()
		l.schedule(backlog...)
		synctest.Wait()
		require.InDelta(t, idle+maxBacklogReaps, runtime.NumGoroutine(), maxBacklogReaps/10)
	})
}
