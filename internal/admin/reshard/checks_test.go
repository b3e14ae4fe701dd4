package reshard_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// revisions returns the own revision of every etcd but the coordinator.
func (f *fleet) revisions() map[string]int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	revs := map[string]int64{}
	for name, s := range f.etcds {
		revs[name] = s.Revision()
	}
	return revs
}

// fill writes keys of 1,000 bytes each, with their values.
func (n *node) fill(keys int) {
	for from := 0; from < keys; from += 50 {
		var ops []clientv3.Op
		for i := from; i < min(from+50, keys); i++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("/keys/%04d", i), strings.Repeat("v", 990)))
		}
		_, err := n.Txn(n.f.bounded()).Then(ops...).Commit()
		require.NoError(n.f.t, err)
	}
}

// leaveIn begins a slow move, and gives up waiting once it is in a phase.
func (n *node) leaveIn(phase metaetcd.Phase, to metaetcd.Layout) {
	ctx, cancel := context.WithCancel(n.f.bounded())
	defer cancel()
	err := n.Reshard(ctx, n.connect(to), metaetcd.Rebalance{BytesPerSecond: 10_000, OnProgress: func(p metaetcd.Progress) {
		if p.Phase == phase && 2*p.Keys > p.TotalKeys {
			cancel()
		}
	}})
	require.ErrorIs(n.f.t, err, context.Canceled)
}

func TestBadMovesAreRefusedBeforeAnyWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		initial := layout("ash", "birch")
		initial.Placement = []metaetcd.Rule{{Prefix: "/pods/", Members: []string{"ash"}}}
		f := newFleet(t, initial)
		n := f.open()
		n.fill(50)
		etcdfake.Seed(t, f.etcd("used"), "/other", []byte("data"))
		f.etcd("old").SetVersion("3.4.30")
		f.etcd("outdated").SetVersion("3.6.1")
		f.etcd("away").SetDown(true)
		f.etcd("spare")
		add := func(name string, s *etcdfake.Server) func() error {
			return func() error {
				return n.AddMember(f.bounded(), metaetcd.Member{Name: name, Client: n.dial(s)}, metaetcd.Rebalance{})
			}
		}
		remove := func(name string) func() error {
			return func() error { return n.RemoveMember(f.bounded(), name, metaetcd.Rebalance{}) }
		}
		unknownInRule := layout("ash", "birch")
		unknownInRule.Placement = []metaetcd.Rule{{Prefix: "/pods/", Members: []string{"cedar"}}}
		time.Sleep(10 * time.Second) // until the process has released the clock
		before := f.revisions()
		for _, c := range []struct {
			call func() error
			kind error
			text string
		}{
			{add("cedar", f.etcd("used")), metaetcd.ErrNotEmpty, `"/other"`},
			{add("cedar", f.coordinator), metaetcd.ErrSameCluster, "the coordinator"},
			{add("cedar", f.etcd("ash")), metaetcd.ErrSameCluster, "member ash"},
			{add("ash", f.etcd("spare")), metaetcd.ErrConfig, "choose another name"},
			{add("cedar", f.etcd("old")), metaetcd.ErrVersion, "3.4.30"},
			{add("cedar", f.etcd("outdated")), metaetcd.ErrVersion, "3.6.1"},
			{add("cedar; reboot", f.etcd("spare")), metaetcd.ErrConfig, "letters, digits"},
			{add("cedar", f.etcd("away")), context.DeadlineExceeded, "cedar"},
			{add("", f.etcd("spare")), metaetcd.ErrConfig, "name"},
			{remove("ash"), metaetcd.ErrConfig, "/pods/"},
			{remove("cedar"), metaetcd.ErrUnknownMember, "cedar"},
			{func() error { return n.Reshard(f.bounded(), layout("ash", "cedar"), metaetcd.Rebalance{}) }, metaetcd.ErrConfig, "needs a client"},
			{func() error { return n.reshard(layout()) }, metaetcd.ErrConfig, "member"},
			{func() error { return n.reshard(layout("ash", "ash")) }, metaetcd.ErrConfig, "two members"},
			{func() error { return n.reshard(unknownInRule) }, metaetcd.ErrConfig, "cedar"},
			{func() error { return n.Reshard(f.bounded(), layout("ash"), metaetcd.Rebalance{BytesPerSecond: -1}) }, metaetcd.ErrConfig, "negative"},
			{func() error { return n.AbortReshard(f.bounded()) }, metaetcd.ErrNoMove, "no move"},
			{func() error {
				f.etcd("birch").SetFull(true)
				defer f.etcd("birch").SetFull(false)
				return add("cedar", f.etcd("spare"))()
			}, rpctypes.ErrNoSpace, "disarm"},
		} {
			began := time.Now()
			err := c.call()
			require.ErrorIs(t, err, c.kind)
			require.ErrorContains(t, err, c.text)
			require.Less(t, time.Since(began), 6*time.Second, err)
			require.Equal(t, before, f.revisions(), err)
		}
		require.NoError(t, n.reshard(initial), "the layout in force needs no move")
		require.Equal(t, before, f.revisions())

		require.NoError(t, n.RemoveMember(f.bounded(), "birch", metaetcd.Rebalance{}))
		require.NoError(t, n.RemoveMember(f.bounded(), "birch", metaetcd.Rebalance{}), "a repeated call has nothing left to do")
		require.ErrorContains(t, remove("ash")(), "last member")
		require.ErrorContains(t, add("birch", f.etcd("spare"))(), "not reused")
	})
}

// Each member responds well within the time that a move's checks allow, but all members
// in turn would not.
func TestTheChecksOfAMoveAllowForManyDistantMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var names []string
		for i := range 16 {
			names = append(names, fmt.Sprint("member-", i))
		}
		initial := layout(names[1:]...)
		n := newFleet(t, initial).openVia(link(400*time.Millisecond, 0))

		plan, err := n.PlanReshard(t.Context(), n.connect(layout(names...)))
		assert.NoError(t, err, "a new move")
		assert.Len(t, plan.Members, len(names))
		assert.NoError(t, n.Reshard(t.Context(), n.connect(initial), metaetcd.Rebalance{}), "a repeated call")
	})
}

func TestAMoveStaysUntilItIsContinuedOrAborted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		a, b, to := f.open(), f.open(), layout("ash", "birch")
		a.fill(100)
		plan, err := a.PlanReshard(f.bounded(), a.connect(to))
		require.NoError(t, err)
		moving := plan.Members[1].In
		require.Equal(t, []metaetcd.MemberPlan{
			{Name: "ash", Before: metaetcd.Amount{Keys: 100, Bytes: 100_000}, After: metaetcd.Amount{Keys: 100 - moving.Keys, Bytes: 100_000 - moving.Bytes}, Out: moving},
			{Name: "birch", After: moving, In: moving},
		}, plan.Members)

		a.leaveIn(metaetcd.PhaseCopying, to)
		require.Equal(t, map[string]metaetcd.MemberState{"ash": metaetcd.MemberActive, "birch": metaetcd.MemberJoining}, b.states())
		require.Positive(t, b.topology().Move.Progress.Keys)
		require.ErrorIs(t, b.reshard(layout("ash", "cedar")), metaetcd.ErrMoveInProgress)
		require.NoError(t, b.AbortReshard(f.bounded()))
		require.Empty(t, f.etcd("birch").Keys())

		a.leaveIn(metaetcd.PhaseCopying, to)
		var last metaetcd.Progress
		require.NoError(t, b.Reshard(f.bounded(), to, metaetcd.Rebalance{OnProgress: func(p metaetcd.Progress) { last = p }}))
		require.Less(t, last.Bytes, moving.Bytes/2, "what was copied is not copied again")
		b.requireNoStrays()
		require.Len(t, f.etcd("birch").Keys(), int(moving.Keys)+records(f.etcd("birch")))

		a.leaveIn(metaetcd.PhasePurging, layout("ash", "birch", "cedar"))
		require.True(t, b.topology().Move.Switched)
		require.ErrorIs(t, b.AbortReshard(f.bounded()), metaetcd.ErrMoveSwitched)
		require.ErrorIs(t, b.reshard(to), metaetcd.ErrMoveInProgress)
		require.NoError(t, b.reshard(layout("ash", "birch", "cedar")))
		b.requireNoStrays()
	})
}

func records(s *etcdfake.Server) (n int) {
	for _, key := range s.Keys() {
		if key[0] == 0 {
			n++
		}
	}
	return n
}

func TestRateLimitsEachPass(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		n := f.open()
		n.fill(100)
		began := time.Now()
		require.NoError(t, n.Reshard(f.bounded(), n.connect(layout("birch")), metaetcd.Rebalance{BytesPerSecond: 10_000}))
		require.InDelta(t, 20, time.Since(began).Seconds(), 2, "10 s to copy, 10 s to verify, and nothing to purge")
	})
}

func TestSwitchWaitsForAProcessThatCannotDial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		noDial := func(cfg *metaetcd.Config) { cfg.Dial = nil }
		mover := f.open()
		stuck, err := f.tryOpen(network(t), noDial)
		require.NoError(t, err)
		waiting, done := make(chan string, 1), make(chan error, 1)
		go func() {
			done <- mover.AddMember(f.bounded(), mover.member("birch"), metaetcd.Rebalance{OnProgress: func(p metaetcd.Progress) {
				if len(p.WaitingFor) == 1 && len(waiting) == 0 {
					waiting <- p.WaitingFor[0]
				}
			}})
		}()
		time.Sleep(30 * time.Second)
		require.Empty(t, done)
		require.Contains(t, <-waiting, `to reach ["birch"]`)
		require.Len(t, mover.topology().Processes, 2)
		_, err = stuck.Put(f.bounded(), "/key", "it still works")
		require.NoError(t, err)

		require.NoError(t, errors.Join(stuck.Close(), <-done))
		require.Len(t, mover.topology().Processes, 1)
		_, err = f.tryOpen(network(t), noDial)
		require.ErrorIs(t, err, metaetcd.ErrMissingMember)
	})
}
