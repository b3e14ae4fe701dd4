package commit_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// An operation that was about to be sent when the queue stalled abandons its
// stamp too.
func TestQueueStallsWhileItBuilds(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil, func(cfg *commit.Config) { cfg.MaxTxnOps = 11 }) // one operation per batch
		keys := c.keysOn(0, 2)
		release := c.members[0].hang()
		out := p.later(ctx, withCompare("key", kvtest.PutTxn(keys[0], "")))
		member, op := c.op(withCompare("key", kvtest.PutTxn(keys[1], "")))
		op.Keys = [][]byte{[]byte(keys[1])} // it must wait for the slot clock of "key"
		build := op.Build
		op.Build = func(stamp int64, mark int, single *translate.SingleWriter) (*translate.Guarded, error) {
			if stamp == 3 {
				time.Sleep(2 * time.Second)
			}
			return build(stamp, mark, single)
		}
		waits := p.doLater(ctx, member, op)
		time.Sleep(3 * time.Second)
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(3))
		release()
		out.committed(c)
		require.Equal(t, int64(4), waits.committed(c).Stamp)
		p.stop()
		c.requireResolved(p)
	})
}

// Operations accumulate while a batch is in flight, and a second batch is sent
// once it is full. enter checks that the two do not overlap.
func TestAtMostTwoBatchesInFlight(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		m := c.members[0]
		m.setFault(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			time.Sleep(5 * time.Millisecond)
			return do()
		})
		var wg sync.WaitGroup
		for w := range 200 {
			wg.Go(func() {
				for i := range 5 {
					req := kvtest.PutTxn(fmt.Sprintf("key-%d", (7*w+i)%90), "")
					if i == 3 {
						req = withCompare(fmt.Sprintf("key-%d", w%20), req)
					}
					_, err := p.write(ctx, req)
					require.NoError(t, err)
				}
			})
		}
		wg.Wait()
		require.Equal(t, 2, m.maxInFlight)
		require.Zero(t, p.rejected, "a process never conflicts with itself")
		require.Less(t, len(p.batches), 200, "operations share batches")
		p.stop()
		c.requireResolved(p)
	})
}

func TestWritesToOneKeyCommitInStampOrder(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		key := c.keysOn(0, 1)[0]
		var all []*pending
		for range 40 {
			all = append(all, p.later(ctx, kvtest.PutTxn(key, "")))
		}
		for _, x := range all {
			x.committed(c)
		}
		require.Zero(t, p.rejected)
		puts := c.members[0].puts
		require.Len(t, puts, 40)
		require.True(t, slices.IsSortedFunc(puts, func(a, b logEntry) int { return int(a.stamp - b.stamp) }))
		p.stop()
		c.requireResolved(p)
	})
}

func TestErrorsOfBuild(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		var stamps []int64
		build := func(err error) *commit.Op {
			_, op := c.op(kvtest.PutTxn("a", ""))
			real := op.Build
			op.Build = func(stamp int64, mark int, single *translate.SingleWriter) (*translate.Guarded, error) {
				stamps = append(stamps, stamp)
				if len(stamps) < 3 {
					return nil, err
				}
				return real(stamp, mark, single)
			}
			return op
		}
		r, err := p.Do(ctx, 0, build(translate.ErrStale))
		require.NoError(t, err)
		require.True(t, r.Outcome.Committed)
		require.Equal(t, []int64{2, 3, 4}, stamps, "an outdated stamp is replaced")
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(2))
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(3))

		stamps = nil
		_, err = p.Do(ctx, 0, build(errNothing))
		require.ErrorIs(t, err, errNothing)
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(stamps[0]))

		big := kvtest.PutTxn("a", "")
		for i := range 125 {
			big = withCompare(fmt.Sprint(i), big)
		}
		_, err = p.try(ctx, big)
		require.ErrorIs(t, err, rpctypes.ErrGRPCTooManyOps)
		p.stop()
		c.requireResolved(p)
	})
}

// Operations get a key in arrival order, whatever else the earlier ones wait
// for. Canceling an operation does not release a key that a batch holds.
func TestKeysAreGivenInTurn(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 2)
		release := c.members[0].hang()
		inFlight := p.later(ctx, kvtest.PutTxn(keys[0], "first"))
		leaving, leave := context.WithCancel(ctx)
		gone := p.later(leaving, kvtest.PutTxn(keys[0], "never"))
		second := kvtest.PutTxn(keys[0], "second")
		second.Success = append(second.Success, kvtest.PutTxn(keys[1], "second").Success...)
		both := p.later(ctx, second)
		last := p.later(ctx, kvtest.PutTxn(keys[1], "last"))
		leave()
		require.True(t, gone.finished())
		var others []*pending
		for i := range 100 { // a full second batch must not overtake them
			others = append(others, p.later(ctx, kvtest.PutTxn(fmt.Sprint(i), "")))
		}
		require.Equal(t, 2, c.members[0].maxInFlight)
		require.False(t, last.finished())
		release()
		inFlight.committed(c)
		require.Less(t, both.committed(c).Stamp, last.committed(c).Stamp)
		for _, x := range others {
			x.committed(c)
		}
		p.stop()
		require.Zero(t, p.rejected)
		require.Len(t, c.clock.taken, 103, "no operation needed a second stamp, and the canceled one took none")
		c.requireResolved(p)
	})
}

// An operation that sets a slot clock is not starved by others that need the
// clock.
func TestSlotClocksAreGivenInTurn(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil, func(cfg *commit.Config) { cfg.MaxTxnOps = 14 }) // two operations per batch
		c.members[0].setFault(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			time.Sleep(time.Duration(1+seed.N(t, 10)) * time.Millisecond)
			return do()
		})
		var keys []string
		for i := 0; len(keys) < 9; i++ {
			if key := fmt.Sprint(i); c.ring.Slot([]byte(key)) == 0 {
				keys = append(keys, key)
			}
		}
		busy, stop := context.WithCancel(ctx)
		var wg sync.WaitGroup
		for _, key := range keys[1:] {
			wg.Go(func() {
				for busy.Err() == nil {
					_, err := p.write(ctx, kvtest.PutTxn(key, ""))
					require.NoError(t, err)
				}
			})
		}
		_, err := p.write(ctx, kvtest.PutTxn(keys[0], ""))
		require.NoError(t, err)
		for range 20 {
			began := time.Now()
			_, err := p.write(ctx, withCompare(keys[0], kvtest.PutTxn("key-1", "")))
			require.NoError(t, err)
			require.Less(t, time.Since(began), 200*time.Millisecond)
		}
		stop()
		wg.Wait()
		require.Zero(t, p.rejected)
		p.stop()
		c.requireResolved(p)
	})
}

func TestExclusiveIsSentAlone(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 8)
		release := c.members[0].hang()
		var all []*pending
		for i, key := range keys {
			all = append(all, p.later(ctx, kvtest.PutTxn(key, "")))
			if i == 3 {
				all = append(all, p.later(ctx, kvtest.DeleteTxn("a", "z")), p.later(ctx, kvtest.DeleteTxn("a", "z")))
			}
		}
		release()
		for _, x := range all {
			x.committed(c)
		}
		require.Equal(t, int64(4), all[4].Outcome.Results[0].Deleted, "what was written before it")
		require.Zero(t, all[5].Outcome.Results[0].Deleted)
		require.Zero(t, p.rejected)
		m := c.members[0]
		require.Len(t, m.deletes, 4)
		for _, d := range m.deletes {
			require.Equal(t, all[4].Stamp, d.stamp)
		}
		require.Len(t, m.puts, 8)
		p.stop()
		c.requireResolved(p)
	})
}

// An exclusive operation that ends before it is sent unblocks the next one.
func TestExclusiveThatIsNeverSent(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		open := c.clock.block()
		leaving, leave := context.WithCancel(ctx)
		var wg sync.WaitGroup
		for i := range 3000 {
			_, op := c.op(kvtest.DeleteTxn("a", "z"))
			op.BuildExclusive = func(int64, int64) (*translate.Exclusive, error) { return nil, errNothing }
			wg.Go(func() {
				caller := ctx
				if i%3 == 0 {
					caller = leaving
				}
				_, err := p.Do(caller, 0, op)
				require.Error(t, err)
			})
		}
		synctest.Wait()
		leave()
		last := p.later(ctx, kvtest.PutTxn("a", ""))
		open()
		last.committed(c)
		wg.Wait()
		p.stop()
		c.requireResolved(p)
	})
}

func TestSmallBudgets(t *testing.T) {
	for _, ops := range []int{11, 16, 30, 20_000} {
		bubble(t, 1, func(t *testing.T, c *cluster) {
			p := c.start(nil, func(cfg *commit.Config) { cfg.MaxTxnOps = ops })
			var all []*pending
			for i := range 200 {
				all = append(all, p.later(ctx, kvtest.PutTxn(fmt.Sprint(i), "")))
			}
			for _, x := range all {
				x.committed(c)
			}
			p.stop()
			c.requireResolved(p)
		})
	}
}

// A full batch needs a slot clock, and the batch that holds the clock commits
// while the first is being built. The queue looks empty at that moment.
func TestCommitWakesTheBatchBeingBuilt(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil, func(cfg *commit.Config) { cfg.MaxTxnOps = 20 })
		p.SetSingleWriterLimits(1, 1<<30)
		var keys []string
		for i := 0; len(keys) < 6; i++ {
			if key := strconv.Itoa(i); c.ring.Slot([]byte(key)) == 0 {
				keys = append(keys, key)
				p.putSome(key, 1)
			}
		}
		release := c.members[0].hang()
		head := p.later(ctx, kvtest.DeleteTxn(keys[0], ""))
		letCommit := sync.OnceFunc(func() {
			release()
			<-head.done
			time.Sleep(time.Microsecond)
		})
		var batch []*pending
		for _, key := range keys[1:] {
			m, op := c.op(kvtest.DeleteTxn(key, ""))
			build := op.Build
			op.Build = func(stamp int64, index int, single *translate.SingleWriter) (*translate.Guarded, error) {
				if index == len(keys)-2 {
					letCommit()
				}
				return build(stamp, index, single)
			}
			batch = append(batch, p.doLater(ctx, m, op))
		}
		time.Sleep(time.Minute)
		require.True(t, head.finished())
		for _, x := range batch {
			require.True(t, x.finished())
		}
	})
}
