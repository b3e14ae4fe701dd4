package reshard_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/format"
)

// The other processes have reached the first etcd, and would keep using it after
// a switch to the second.
func TestAMoveCannotContinueOnAnotherEtcd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		a, b := f.open(), f.open()
		a.fill(100)
		a.leaveIn(metaetcd.PhaseCopying, layout("ash", "birch"))
		err := a.AddMember(f.bounded(), metaetcd.Member{Name: "birch", Client: a.dial(f.etcd("spare"))}, metaetcd.Rebalance{})
		require.ErrorIs(t, err, metaetcd.ErrConfig)
		require.ErrorContains(t, err, "abort")
		require.Empty(t, f.etcd("spare").Keys())

		require.NoError(t, a.reshard(layout("ash", "birch")))
		for _, n := range []*node{a, b} {
			got, err := n.Get(f.bounded(), "/", clientv3.WithPrefix(), clientv3.WithCountOnly())
			require.NoError(t, err)
			require.EqualValues(t, 100, got.Count)
		}
	})
}

// The next move gives the member's number, and possibly its name, to another etcd.
func TestClientOfAMoveThatNeverBeganIsNotUsed(t *testing.T) {
	for _, name := range []string{"birch", "cedar"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFleet(t, layout("ash"))
				a, b := f.open(), f.open()
				f.coordinator.SetFull(true)
				require.Error(t, a.AddMember(f.within(5*time.Second), metaetcd.Member{Name: name, Client: a.dial(f.etcd("spare"))}, metaetcd.Rebalance{}))
				f.coordinator.SetFull(false)

				require.NoError(t, b.AddMember(f.bounded(), b.member("birch"), metaetcd.Rebalance{}))
				a.fill(10)
				require.Empty(t, f.etcd("spare").Keys())
			})
		})
	}
}

// Deleting the keys of an etcd leaves their history, with the stamps of another
// meta cluster.
func TestHistoryFromBeforeAMemberJoinedIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		earlier := newFleet(t, layout("used"))
		owner := earlier.open()
		for i := range 100 {
			_, err := owner.Put(earlier.bounded(), "/earlier", fmt.Sprint(i))
			require.NoError(t, err)
		}
		require.NoError(t, owner.Close())
		used := earlier.etcd("used")
		_, err := used.Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		require.NoError(t, err)

		f := newFleet(t, layout("ash"))
		f.etcds["birch"] = used // before ash, which then gets another cluster ID
		n := f.open()
		n.fill(10)
		require.NoError(t, n.reshard(layout("birch")))
		var revs []int64
		for i := range 3 {
			put, err := n.Put(f.bounded(), fmt.Sprint("/later/", i), "value")
			require.NoError(t, err)
			revs = append(revs, put.Header.Revision)
		}
		late := f.open()
		for i, rev := range revs {
			got, err := late.Get(f.bounded(), "/", clientv3.WithPrefix(), clientv3.WithRev(rev))
			require.NoError(t, err)
			require.Len(t, got.Kvs, 10+i+1)
		}
		first, err := late.watchAll(revs[0]).Recv()
		require.NoError(t, err)
		require.NotEmpty(t, first.Events)
		require.Equal(t, "/later/0", string(first.Events[0].Kv.Key))
	})
}

// A topology that a member accepts but the coordinator does not would leave the
// meta cluster without a clock.
func TestMovesWaitForACompactionOnceTheTopologyIsLarge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		n := f.open()
		to := func(i int) metaetcd.Layout {
			l := layout("ash")
			l.Placement = []metaetcd.Rule{{Prefix: fmt.Sprint("/", i, strings.Repeat("x", 40_000), "/")}}
			return l
		}
		var err error
		moves := 0
		for ; err == nil; moves++ {
			require.Less(t, len(f.etcd("ash").Get(format.KeyTopology)), 1<<20)
			err = n.reshard(to(moves))
		}
		require.ErrorIs(t, err, metaetcd.ErrConfig)
		require.ErrorContains(t, err, "compact")
		require.Nil(t, n.topology().Move)

		put, err := n.Put(f.bounded(), "/key", "value")
		require.NoError(t, err)
		_, err = n.Compact(f.bounded(), put.Header.Revision)
		require.NoError(t, err)
		require.NoError(t, n.reshard(to(moves)))
	})
}

// Deleting the keys of an etcd leaves their history, with the stamps of another
// meta cluster.
func TestHistoryFromBeforeTheCreationIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("used"))
		earlier := f.open()
		for i := range 100 {
			_, err := earlier.Put(f.bounded(), "/earlier", fmt.Sprint(i))
			require.NoError(t, err)
		}
		require.NoError(t, earlier.Close())
		_, err := f.etcd("used").Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		require.NoError(t, err)
		f.coordinator.Wipe()

		n := f.open()
		put, err := n.Put(f.bounded(), "/first", "value")
		require.NoError(t, err)
		_, err = n.Put(f.bounded(), "/second", "value")
		require.NoError(t, err)
		got, err := f.open().Get(f.bounded(), "/", clientv3.WithPrefix(), clientv3.WithRev(put.Header.Revision))
		require.NoError(t, err)
		require.Len(t, got.Kvs, 1)
		require.Equal(t, "/first", string(got.Kvs[0].Key))
	})
}
