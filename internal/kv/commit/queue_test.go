package commit_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// oneByOne limits a batch to one operation. Every batch is then full, so its
// stamps are allocated ahead.
func oneByOne(cfg *commit.Config) { cfg.MaxTxnOps = 11 }

// No stamps are allocated for an unresponsive member, and the stamps of its
// waiting operations are marked on another member.
func TestStalledQueueHoldsNoStamps(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil, oneByOne)
		keys, other := c.keysOn(0, 4), c.keysOn(1, 1)[0]
		release := c.members[0].hang()
		first, second := p.later(ctx, kvtest.PutTxn(keys[0], "")), p.later(ctx, kvtest.PutTxn(keys[1], ""))
		waits := p.later(ctx, kvtest.PutTxn(keys[2], ""))
		require.Equal(t, int64(5), c.clock.next)
		require.False(t, p.Stalled(0))
		time.Sleep(1100 * time.Millisecond)
		require.True(t, p.Stalled(0))
		require.False(t, p.Stalled(1))
		require.True(t, p.holds(2), "sent, outcome unknown")
		require.True(t, p.holds(3), "sent, outcome unknown")
		require.False(t, p.holds(4))
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(4))
		require.Equal(t, int64(1), int64(len(c.marksOf(1, 4))))
		late := p.later(ctx, kvtest.PutTxn(keys[3], ""))
		time.Sleep(3 * time.Second)
		require.Equal(t, int64(5), c.clock.next, "no stamps for a stalled queue")
		require.Equal(t, int64(5), p.later(ctx, kvtest.PutTxn(other, "")).committed(c).Stamp)
		release()
		require.Equal(t, []int64{2, 3}, sorted(first.committed(c).Stamp, second.committed(c).Stamp))
		require.Equal(t, []int64{6, 7}, sorted(waits.committed(c).Stamp, late.committed(c).Stamp))
		p.stop()
		c.requireResolved(p)
	})
}

// If no member can mark abandoned stamps, they wait for the first member to
// recover.
func TestAllQueuesStall(t *testing.T) {
	for _, lost := range []bool{false, true} {
		bubble(t, 2, func(t *testing.T, c *cluster) {
			p := c.start(nil)
			var all []*pending
			var release []func()
			for i, m := range c.members {
				if lost {
					m.setFault(loseRequest)
					release = append(release, func() { m.setFault(nil) })
				} else {
					release = append(release, m.hang())
				}
				keys := c.keysOn(i, 3)
				all = append(all, p.later(ctx, kvtest.PutTxn(keys[0], "")), p.later(ctx, kvtest.PutTxn(keys[1], "")))
			}
			time.Sleep(time.Second / 2)
			for i := range c.members {
				all = append(all, p.later(ctx, kvtest.PutTxn(c.keysOn(i, 3)[2], "")))
			}
			time.Sleep(10 * time.Second)
			require.True(t, p.Stalled(0))
			require.True(t, p.Stalled(1))
			require.Less(t, c.requests(), 1000, "no queue spins")
			release[1]()
			time.Sleep(10 * time.Second)
			require.False(t, p.Stalled(1))
			release[0]()
			for _, x := range all {
				<-x.done
				require.NoError(t, x.err)
			}
			time.Sleep(time.Second)
			c.requireResolved(p)
		})
	}
}

// A canceled operation returns at any stage, and another batch marks its stamp.
func TestCanceledCallers(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil, oneByOne)
		keys := c.keysOn(0, 5)
		release := c.members[0].hang()
		head := p.later(ctx, kvtest.PutTxn(keys[0], "head"))
		leaving, leave := context.WithCancel(ctx)
		inFlight := p.later(leaving, kvtest.PutTxn(keys[1], "sent"))
		stamped := p.later(leaving, kvtest.PutTxn(keys[2], "never"))
		queued := p.later(leaving, kvtest.PutTxn(keys[3], "never"))
		require.Equal(t, 1, p.Queued(0))
		leave()
		for _, x := range []*pending{inFlight, stamped, queued} {
			require.True(t, x.finished())
			require.ErrorIs(t, x.err, context.Canceled)
		}
		release()
		head.committed(c)
		last := p.later(ctx, kvtest.PutTxn(keys[4], "last")).committed(c)
		require.Equal(t, []string{"head", "last", "sent"}, values(c.members[0].puts))
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(4))
		require.Equal(t, int64(5), last.Stamp, "canceled operations took no stamp")
		p.stop()
		c.requireResolved(p)
	})
}

// An operation can be canceled while it waits for its stamp.
func TestCancelWhileWaitingForAStamp(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil, oneByOne)
		keys := c.keysOn(0, 4)
		release := c.members[0].hang()
		head := p.later(ctx, kvtest.PutTxn(keys[0], "head"))
		open := c.clock.block()
		leaving, leave := context.WithCancel(ctx)
		taking := p.later(leaving, kvtest.PutTxn(keys[1], "never"))
		queued := p.later(leaving, kvtest.PutTxn(keys[2], "never"))
		require.Equal(t, 1, p.Queued(0))
		leave()
		for _, x := range []*pending{taking, queued} {
			require.True(t, x.finished())
			require.ErrorIs(t, x.err, context.Canceled)
		}
		open()
		release()
		head.committed(c)
		last := p.later(ctx, kvtest.PutTxn(keys[3], "last")).committed(c)
		require.Equal(t, []string{"head", "last"}, values(c.members[0].puts))
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(3))
		require.Equal(t, int64(4), last.Stamp)
		p.stop()
		c.requireResolved(p)
	})
}

func TestCancelWhileQueued(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		c.members[0].setFault(loseRequest)
		leaving, leave := context.WithCancel(ctx)
		head := p.later(leaving, kvtest.PutTxn("head", ""))
		time.Sleep(time.Second)
		require.True(t, p.Stalled(0))
		for i := range 10_000 {
			member, op := c.op(kvtest.PutTxn(fmt.Sprint(i), ""))
			go func() { _, _ = p.Do(leaving, member, op) }()
			if i%1000 == 999 {
				synctest.Wait()
				leave()
				leaving, leave = context.WithCancel(ctx) //nolint:fatcontext // one after the other, not one in the other
			}
		}
		leave()
		synctest.Wait()
		require.Less(t, p.Queued(0), 3000)
		c.members[0].setFault(nil)
		<-head.done
		_, err := p.write(ctx, kvtest.PutTxn("last", ""))
		require.NoError(t, err)
		require.Less(t, len(c.clock.taken), 10, "canceled operations need no stamp")
		p.stop()
		c.requireResolved(p)
	})
}
