package reshard_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestGrowAndShrinkUnderLoad(t *testing.T) {
	tier.Set(t, tier.Long)
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		a, b, c := f.open(), f.open(), f.open()
		l := f.startLoad(a, b, c)
		l.watchRecent(f.open(), 200*time.Millisecond)
		require.NoError(t, a.AddMember(f.bounded(), a.member("birch"), metaetcd.Rebalance{}))
		require.NoError(t, b.reshard(layout("ash", "birch", "cedar", "elm")))
		require.NoError(t, c.RemoveMember(f.bounded(), "ash", metaetcd.Rebalance{}))
		require.NoError(t, a.RemoveMember(f.bounded(), "cedar", metaetcd.Rebalance{}))
		l.check()
		a.requireNoStrays()
		require.Equal(t, map[string]metaetcd.MemberState{"ash": metaetcd.MemberRetired, "birch": metaetcd.MemberActive, "cedar": metaetcd.MemberRetired, "elm": metaetcd.MemberActive}, b.states())

		// After a compaction, nothing needs the retired members.
		put, err := a.Put(f.bounded(), "/last", "value")
		require.NoError(t, err)
		_, err = b.Compact(f.bounded(), put.Header.Revision)
		require.NoError(t, err)
		require.Equal(t, map[string]metaetcd.MemberState{"birch": metaetcd.MemberActive, "elm": metaetcd.MemberActive}, c.states())
		f.etcd("ash").SetDown(true)
		f.etcd("cedar").SetDown(true)
		late := f.open() // configured with ash alone
		for _, n := range []*node{a, late} {
			n.requireNoStrays()
			require.NoError(t, n.Health(f.bounded()))
			_, err = n.Get(f.bounded(), "/last", clientv3.WithRev(put.Header.Revision-1))
			require.ErrorIs(t, err, rpctypes.ErrCompacted)
		}
	})
}

func TestChangePlacementUnderLoad(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		bySegments, byRules := layout("ash", "birch", "cedar"), layout("ash", "birch", "cedar")
		bySegments.Sharding.Segments = 3
		byRules.Sharding.Slots = 24
		byRules.Placement = []metaetcd.Rule{{Prefix: "/a/", Members: []string{"ash"}}, {Prefix: "/b/", Members: []string{"birch", "cedar"}}}
		f := newFleet(t, bySegments)
		a, b := f.open(), f.open()
		l := f.startLoad(a, b)
		l.watchRecent(f.open(), 200*time.Millisecond)
		require.NoError(t, a.reshard(byRules))
		require.Len(t, b.topology().Placement, 2)
		require.NoError(t, b.reshard(bySegments))
		l.check()
		a.requireNoStrays()
	})
}

// A lone writer holds the clock, and allocates stamps without the coordinator.
func TestMoveBesideALoneWriter(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash", "birch"))
		writer, other := f.open(), f.open()
		l := f.startLoad(writer)
		l.watchRecent(other, 200*time.Millisecond)
		for i, mover := range []*node{writer, other} {
			time.Sleep(2 * time.Second)
			require.NoError(t, mover.reshard([]metaetcd.Layout{layout("birch", "cedar"), layout("elm")}[i]))
		}
		l.check()
		writer.requireNoStrays()
	})
}
