package engine_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// killAsHolder has a new process write until it holds the clock, and then
// blocks all its requests permanently.
func killAsHolder(t *testing.T, c *fakemeta.Cluster) {
	gate := &fakemeta.Gate{}
	e := c.OpenWithGate(gate)
	for held := false; !held; held, _ = e.Clock.Held() {
		fakemeta.Put(t, e, c.Key(0, 0), "v")
		time.Sleep(5 * time.Millisecond)
	}
	gate.Freeze(nil)
}

// Leases that expire while a dead process holds the clock stay expired when the
// hold is revoked, and the others stay alive.
func TestExpiredLeasesStayExpiredWhenAHoldIsRevoked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakemeta.New(t, 2)
		survivor := c.Open()
		const expired, alive = 1, 2
		for _, id := range []int64{expired, alive} {
			_, _, err := new(lease.Call).Grant(t.Context(), survivor.Leases, id, 15)
			require.NoError(t, err)
		}
		killAsHolder(t, c)
		sentinels, err := lease.Sentinels(t.Context(), c.Coordinator.Client(nil))
		require.NoError(t, err)
		require.True(t, c.Coordinator.Expire(sentinels[expired].Grant))
		c.Coordinator.Grant(sentinels[expired].Grant) // the fake's Lease service still lists the timer

		fakemeta.Put(t, survivor, c.Key(0, 0), "v")
		require.EqualValues(t, 2, survivor.Clock.Epoch())
		ids, err := survivor.Leases.Leases(t.Context())
		require.NoError(t, err)
		require.Equal(t, []int64{alive}, ids)
	})
}

// A process that only reads revokes a dead process's hold. When a member fails
// afterwards, the other member stays usable, for new processes too.
func TestMemberFailsAfterTheHolderDied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakemeta.New(t, 2)
		reader, key := c.Open(), c.Key(0, 0)
		killAsHolder(t, c)
		for range 6 {
			require.Len(t, fakemeta.Get(t, reader, key).Kvs, 1)
			time.Sleep(time.Second)
		}
		c.Members[1].SetDown(true)

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		started, err := c.TryOpen(ctx, nil)
		require.NoError(t, err)
		for _, e := range []*engine.Engine{reader, started} {
			written, err := e.Writes.Put(ctx, &pb.PutRequest{Key: []byte(key)})
			require.NoError(t, err)
			read, err := e.Reads.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
			require.NoError(t, err)
			require.Equal(t, written.Header.Revision, read.Kvs[0].ModRevision)
		}
	})
}
