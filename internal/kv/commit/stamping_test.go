package commit_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// Stamps that were requested before the queue stalled are abandoned when they
// arrive.
func TestQueueStallsDuringAllocation(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil, oneByOne)
		keys := c.keysOn(0, 3)
		release := c.members[0].hang()
		out := p.later(ctx, kvtest.PutTxn(keys[0], ""))
		open := c.clock.block()
		waits := p.later(ctx, kvtest.PutTxn(keys[1], ""))
		time.Sleep(1100 * time.Millisecond)
		open()
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(3))
		require.Equal(t, int64(4), c.clock.next)
		release()
		out.committed(c)
		require.Equal(t, int64(4), waits.committed(c).Stamp)
		p.stop()
		c.requireResolved(p)
	})
}

func TestStampsAreTakenAfterArrival(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		open := c.clock.block()
		keys := c.keysOn(0, 3)
		first := p.later(ctx, kvtest.PutTxn(keys[0], ""))
		second, third := p.later(ctx, kvtest.PutTxn(keys[1], "")), p.later(ctx, kvtest.PutTxn(keys[2], ""))
		open()
		require.Equal(t, int64(2), first.committed(c).Stamp)
		require.Equal(t, []int64{3, 4}, sorted(second.committed(c).Stamp, third.committed(c).Stamp))
		require.Equal(t, []int64{1, 2}, c.clock.takes, "the allocation in flight is not joined, the next one is shared")
		p.stop()
		c.requireResolved(p)
	})
}

// Operations that wait behind a batch hold no stamps and are then sent
// together. A full batch does not wait.
func TestNoStampsAhead(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		const batch = 128/2 - 5
		keys := c.keysOn(0, 200)
		release := c.members[0].hang()
		all := []*pending{p.later(ctx, kvtest.PutTxn(keys[0], ""))}
		for i := range batch - 1 {
			all = append(all, p.later(ctx, kvtest.PutTxn(keys[1+i], "")))
		}
		require.Equal(t, []int64{1}, c.clock.takes)
		release()
		for _, x := range all {
			x.committed(c)
		}
		require.Equal(t, []int64{1, batch - 1}, c.clock.takes)
		require.Equal(t, []int{1, batch - 1}, p.batches)

		release = c.members[0].hang()
		p.batches, c.clock.takes, all = nil, nil, nil
		for i := range 3*batch + 1 {
			all = append(all, p.later(ctx, kvtest.PutTxn(keys[i], "")))
		}
		require.Equal(t, []int64{1, batch, batch}, c.clock.takes, "a second batch is in flight, a third is ready")
		require.Equal(t, []int{1, batch}, p.batches)
		release()
		for _, x := range all {
			x.committed(c)
		}
		require.Len(t, p.batches, 4)
		p.stop()
		c.requireResolved(p)
	})
}

// Sixteen writers on three members can form batches of five. If stamps were
// allocated ahead, two half-size batches would alternate.
func TestBatchesAreFull(t *testing.T) {
	bubble(t, 3, func(t *testing.T, c *cluster) {
		c.clock.delay = func() time.Duration { return 100 * time.Microsecond }
		p := c.start(nil)
		for _, m := range c.members {
			m.setFault(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
				time.Sleep(250 * time.Microsecond)
				return do()
			})
		}
		const writers, each = 16, 50
		var wg sync.WaitGroup
		for range writers {
			wg.Go(func() {
				for range each {
					_, err := p.write(ctx, kvtest.PutTxn(fmt.Sprint("key-", seed.N(t, 1000)), ""))
					require.NoError(t, err)
				}
			})
		}
		wg.Wait()
		require.Less(t, len(p.batches), writers*each/3)
		p.stop()
		c.requireResolved(p)
	})
}

// Marks of abandoned stamps delay no write.
func TestMarksAreSentConcurrently(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		given, err := p.Take(ctx, 0, 1)
		require.NoError(t, err)
		release := c.members[0].hang()
		p.Abandon(given...)
		synctest.Wait()
		a, b := p.laterWithLookup(ctx, kvtest.PutTxn("a", "")), p.later(ctx, kvtest.PutTxn("b", ""))
		require.Equal(t, 2, c.members[0].maxInFlight)
		require.Equal(t, []int{0, 1}, p.batches)
		release()
		a.committed(c)
		b.committed(c)
		p.stop()
		c.requireResolved(p)
	})
}

func sorted(xs ...int64) []int64 {
	slices.Sort(xs)
	return xs
}

func TestClockFails(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		broken := &failing{clock: c.clock, err: rpctypes.ErrGRPCNoLeader}
		p := c.start(nil, func(cfg *commit.Config) { cfg.Clock = broken })
		_, err := p.try(ctx, kvtest.PutTxn("a", ""))
		require.ErrorIs(t, err, rpctypes.ErrGRPCNoLeader)
		_, err = p.try(ctx, kvtest.DeleteTxn("a", "b"))
		require.ErrorIs(t, err, rpctypes.ErrGRPCNoLeader)
		broken.err = nil
		_, err = p.try(ctx, kvtest.PutTxn("a", ""))
		require.NoError(t, err)
		p.stop()
		c.requireResolved(p)
	})
}

type failing struct {
	*clock
	err error
}

func (f *failing) Take(ctx context.Context, k int64) (int64, int64, error) {
	if f.err != nil {
		return 0, 0, f.err
	}
	return f.clock.Take(ctx, k)
}
