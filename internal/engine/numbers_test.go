package engine_test

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// renumbered returns a cluster whose member numbers differ from their indexes,
// and whose second member stores the compacted revision.
func renumbered(t *testing.T) *fakemeta.Cluster {
	c := fakemeta.New(t, 3)
	c.Open().Process.Close()
	for _, m := range c.Members {
		topo, err := format.ParseTopology(m.Get(format.KeyTopology))
		require.NoError(t, err)
		for i, number := range []int{9, 5, 2} {
			topo.Members[i].Number = number
		}
		topo.Compacted = 5
		etcdfake.Seed(t, m, format.KeyTopology, topo.Encode())
	}
	return c
}

// Locks and decided parts identify members by number, not by index.
func TestLocksAndPartsUseMemberNumbers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := renumbered(t)
		a, b := c.Open(), c.Open()
		var mu sync.Mutex
		holders := map[int]bool{}
		for i := range c.Members {
			c.Members[i].Watch(func(_ int64, evs []*mvccpb.Event) {
				mu.Lock()
				defer mu.Unlock()
				for _, ev := range evs {
					if h, held, _ := format.ParseHolder(ev.Kv.Value); held && format.KindOf(ev.Kv.Key) == format.KindSlot {
						holders[h.Primary] = true
					}
				}
			})
		}
		req := kvtest.Txn(kvtest.Put(c.Key(1, 0), "x"), kvtest.Put(c.Key(2, 0), "x"))
		_, err := a.Writes.Do(t.Context(), req)
		require.NoError(t, err)
		mu.Lock()
		require.Equal(t, map[int]bool{5: true}, holders)
		mu.Unlock()

		for member := range 3 {
			got, err := b.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte(c.Key(member, 0))})
			require.NoError(t, err)
			require.Equal(t, int64(min(member, 1)), got.Count)
			for _, kv := range got.Kvs {
				require.Equal(t, "x", string(kv.Value))
			}
		}
	})
}

// The member that the topology names stores the compacted revision, and
// processes follow it there.
func TestCompactedIsKeptWhereTheTopologySays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := renumbered(t)
		a, b := c.Open(), c.Open()
		for range 5 {
			_, err := a.Writes.Do(t.Context(), kvtest.PutTxn(c.Key(0, 0), "v"))
			require.NoError(t, err)
		}
		_, err := a.Compact(t.Context(), &pb.CompactionRequest{Revision: 4})
		require.NoError(t, err)
		for i, want := range []int64{0, 4, 0} {
			require.Equal(t, format.Number(want), c.Members[i].Get(format.KeyCompacted))
		}
		time.Sleep(time.Second)
		require.Equal(t, int64(4), b.Feeds.Compacted.Load(), "followed")
		require.Equal(t, int64(4), c.Open().Feeds.Compacted.Load(), "read when a process opens")
	})
}
