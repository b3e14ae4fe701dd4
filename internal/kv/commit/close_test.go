package commit_test

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func TestClose(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil, oneByOne)
		keys := c.keysOn(0, 6)
		release := c.members[0].hang()
		first, second := p.later(ctx, kvtest.PutTxn(keys[0], "")), p.later(ctx, kvtest.PutTxn(keys[1], ""))
		stamped, queued := p.later(ctx, kvtest.PutTxn(keys[2], "")), p.later(ctx, kvtest.PutTxn(keys[3], ""))
		unready := p.laterWithLookup(ctx, kvtest.PutTxn(keys[4], ""))
		closed := make(chan struct{})
		go func() {
			p.Close()
			close(closed)
		}()
		for _, x := range []*pending{stamped, queued, unready} {
			require.True(t, x.finished())
			require.ErrorIs(t, x.err, commit.ErrClosed)
		}
		require.False(t, first.finished(), "Close waits for batches in flight")
		require.False(t, second.finished(), "Close waits for batches in flight")
		time.Sleep(time.Second / 2)
		release()
		first.committed(c)
		second.committed(c)
		<-closed
		c.requireResolved(p)
		require.Len(t, c.clock.taken, 3)
		_, err := p.try(ctx, kvtest.PutTxn(keys[5], ""))
		require.ErrorIs(t, err, commit.ErrClosed)
		p.Close()
	})
}

// An operation whose stamp arrives after Close does not use it, whether the
// queue's goroutine or the caller's allocated it.
func TestCloseWhileStampsAreTaken(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		open := c.clock.block()
		taking, queued := p.later(ctx, kvtest.PutTxn(c.keysOn(0, 2)[0], "")), p.later(ctx, kvtest.PutTxn(c.keysOn(0, 2)[1], ""))
		exclusive := func() *pending {
			_, op := c.op(kvtest.DeleteTxn("a", "z"))
			return p.doLater(ctx, 1, op)
		}()
		closed := make(chan struct{})
		go func() {
			p.Close()
			close(closed)
		}()
		require.True(t, queued.finished())
		require.ErrorIs(t, queued.err, commit.ErrClosed)
		time.Sleep(time.Second / 2)
		require.False(t, taking.finished())
		open()
		for _, x := range []*pending{taking, exclusive} {
			require.True(t, x.finished())
			require.ErrorIs(t, x.err, commit.ErrClosed)
		}
		<-closed
		c.requireResolved(p)
		require.Len(t, c.clock.taken, 1, "the others waited for the next wave")
	})
}

// An operation that has not joined a batch when the pipeline closes is not
// sent.
func TestCloseWhileAQueueBuilds(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil, oneByOne)
		keys := c.keysOn(0, 2)
		release := c.members[0].hang()
		out := p.later(ctx, withCompare("key", kvtest.PutTxn(keys[0], "")))
		member, op := c.op(withCompare("key", kvtest.PutTxn(keys[1], "")))
		op.Keys = [][]byte{[]byte(keys[1])} // it must wait for the slot clock of "key"
		build := op.Build
		op.Build = func(stamp int64, mark int, single *translate.SingleWriter) (*translate.Guarded, error) {
			p.CloseQueues()
			return build(stamp, mark, single)
		}
		waits := p.doLater(ctx, member, op)
		release()
		out.committed(c)
		require.True(t, waits.finished())
		require.ErrorIs(t, waits.err, commit.ErrClosed)
		p.stop()
		c.requireResolved(p)
	})
}

func TestCloseWithoutAResponse(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil, oneByOne)
		keys := c.keysOn(0, 3)
		defer c.members[0].hang()()
		out := p.later(ctx, kvtest.PutTxn(keys[0], ""))
		defer c.members[0].blockLookups()()
		slow := p.laterWithLookup(ctx, kvtest.PutTxn(keys[2], ""))
		began := time.Now()
		time.Sleep(1100 * time.Millisecond) // it is parked
		p.Close()
		require.Less(t, time.Since(began), 3*time.Second)
		require.True(t, out.finished())
		require.ErrorIs(t, out.err, commit.ErrUnknown)
		unsure, _ := p.Quiet([]byte(keys[0]))
		require.Equal(t, out.Stamp, unsure)
		require.True(t, slow.finished())
		require.ErrorIs(t, slow.err, commit.ErrClosed)
		require.False(t, p.holds(2))
	})
}

// If a log ends before it shows an outcome, the caller waits for the next log,
// until the pipeline shuts down.
func TestLogEnds(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		c.members[0].setFault(loseRequest)
		out := p.later(ctx, kvtest.PutTxn("a", ""))
		p.log.Fail(errors.New("gone"))
		time.Sleep(time.Minute)
		require.False(t, out.finished())
		p.Close()
		require.True(t, out.finished())
		require.ErrorIs(t, out.err, commit.ErrUnknown)
		require.NotErrorIs(t, out.err, commit.ErrClosed)
	})
}

// A stopped pipeline sends nothing more, and waiting operations fail with the
// cause.
func TestStop(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil, oneByOne)
		keys := c.keysOn(0, 5)
		open := c.members[0].hang()
		defer c.members[0].blockLookups()()
		inFlight := []*pending{p.later(ctx, kvtest.PutTxn(keys[0], ""))}
		// The queue must stall before the slow operation is parked, so that no
		// other is sent in its place.
		time.Sleep(50 * time.Millisecond)
		slow := p.laterWithLookup(ctx, kvtest.PutTxn(keys[3], ""))
		queued := []*pending{p.later(ctx, kvtest.PutTxn(keys[1], "")), p.later(ctx, kvtest.PutTxn(keys[2], ""))}
		given, err := p.Take(ctx, 0, 1)
		require.NoError(t, err)
		time.Sleep(1100 * time.Millisecond) // One operation is parked, and the queue has stalled.
		reason := errors.New("the reason")
		p.Abort(reason)
		for _, op := range append(queued, slow) {
			require.True(t, op.finished())
			require.ErrorIs(t, op.err, reason)
		}
		_, err = p.try(ctx, kvtest.PutTxn(keys[4], ""))
		require.ErrorIs(t, err, reason)
		require.False(t, inFlight[0].finished())
		open()
		require.True(t, inFlight[0].finished())
		require.NoError(t, inFlight[0].err, "the write committed")
		p.Abandon(given...)
		p.Close()
		require.Empty(t, c.markKinds(given[0].Rev), "nothing is sent any more")
	})
}
