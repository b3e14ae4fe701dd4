package commit_test

import (
	"context"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// sendUnqueued allocates a stamp and writes it to a slot clock on member 0,
// bypassing the queue.
func (p *process) sendUnqueued(req func(stamp int64) *pb.TxnRequest) (commit.Stamp, error) {
	taken, err := p.Take(ctx, 0, 1)
	require.NoError(p.c.t, err)
	s := taken[0]
	require.True(p.c.t, p.holds(s.Rev))
	p.log.Track(0, s.Epoch, mergedlog.Sent{Stamp: s.Rev, Txn: req(s.Rev)})
	_, err = p.c.members[0].txn(ctx, p, req(s.Rev))
	return s, err
}

func setClock(stamp int64) *pb.TxnRequest {
	return records(stamp, format.MarkCommitted, &pb.PutRequest{Key: format.SlotKey(3), Value: format.Number(stamp)})
}

func reject(stamp int64) *pb.TxnRequest {
	return records(stamp, format.MarkPinned)
}

func records(stamp int64, kind format.MarkKind, puts ...*pb.PutRequest) *pb.TxnRequest {
	req := kvtest.Txn(translate.PutManifest(format.MarksOf(kind, stamp)...))
	for _, put := range puts {
		req.Success = append(req.Success, request.Put(put))
	}
	return req
}

func TestUnqueuedStampsAreHeld(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		applied, err := p.sendUnqueued(setClock)
		require.NoError(t, err)
		given, err := p.Take(ctx, 0, 1)
		require.NoError(t, err)
		require.Equal(t, []commit.Stamp{{Rev: 2, Epoch: 1}, {Rev: 3, Epoch: 1}}, append([]commit.Stamp{applied}, given...))
		require.True(t, p.holds(2))
		require.True(t, p.holds(3))
		p.Release(applied)
		require.False(t, p.holds(2))
		require.True(t, p.holds(3))
		p.Abandon(given...)
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(3), "some queue marks it")
		require.False(t, p.holds(3))
		p.log.Untrack(0, 1, 2)
		p.stop()
		c.requireResolved(p)
	})
}

func TestTakeFailsWithItsContext(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		open := c.clock.block()
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, err := p.Take(short, 0, 1)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		open()
		p.stop()
		c.requireResolved(p)
	})
}

// A member that rejects all writes cannot mark stamps either.
func TestAbandonedStampsDoNotSpin(t *testing.T) {
	for _, cause := range []error{rpctypes.ErrGRPCNoSpace, rpctypes.ErrGRPCPermissionDenied, errFault} {
		bubble(t, 2, func(t *testing.T, c *cluster) {
			p := c.start(nil)
			for _, m := range c.members {
				m.setFault(func(context.Context, *pb.TxnRequest, func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
					time.Sleep(time.Millisecond)
					return nil, cause
				})
			}
			member, op := c.op(kvtest.PutTxn("b", ""))
			op.Build = func(int64, int, *translate.SingleWriter) (*translate.Guarded, error) { return nil, errNothing }
			_, err := p.Do(ctx, member, op)
			require.ErrorIs(t, err, errNothing)
			time.Sleep(10 * time.Second)
			leaving, leave := context.WithTimeout(ctx, 5*time.Second)
			defer leave()
			for _, req := range []*pb.TxnRequest{kvtest.PutTxn("a", ""), kvtest.DeleteTxn("a", "b")} {
				_, err := p.try(leaving, req)
				require.Error(t, err)
			}
			time.Sleep(time.Minute)
			require.Less(t, c.requests(), 5000)
			for _, m := range c.members {
				m.setFault(nil)
			}
			time.Sleep(time.Second)
			c.requireResolved(p)
		})
	}
}

// Stamps of an older epoch are dead. Their marks could be mistaken for those of
// new stamps.
func TestNewEpoch(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 4)
		release := c.members[0].hang()
		out, waits := p.later(ctx, kvtest.PutTxn(keys[0], "")), p.later(ctx, kvtest.PutTxn(keys[1], ""))
		exclusive := p.later(ctx, kvtest.DeleteTxn("a", "z"))
		c.rebuild()
		release()
		<-out.done
		require.NoError(t, out.err)
		require.False(t, out.Outcome.Committed)
		require.True(t, out.Outcome.Fenced)
		require.Equal(t, int64(1), out.Epoch)
		require.Positive(t, c.clock.syncs)
		r := waits.committed(c)
		require.Equal(t, int64(2), r.Epoch)
		exclusive.committed(c)
		p.stop()
		for _, m := range c.members {
			for _, q := range m.marks {
				require.Equal(t, int64(2), q.epoch)
				require.True(t, c.clock.taken[taken{2, q.stamp}], "stamp %d is of the old epoch", q.stamp)
			}
		}
		c.requireResolved(p)
	})
}

// An uncommitted stamp is allocated again in the new epoch. Releasing the old
// stamp does not affect the new one.
func TestStampsAreReusedInANewEpoch(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		releaseOld, releaseNew := c.members[0].hang(), c.members[1].hang()
		old := p.later(ctx, kvtest.PutTxn(c.keysOn(0, 1)[0], ""))
		c.rebuild()
		again := p.later(ctx, kvtest.PutTxn(c.keysOn(1, 1)[0], ""))
		releaseOld()
		<-old.done
		require.False(t, old.Outcome.Committed)
		require.True(t, p.holds(old.Stamp))
		releaseNew()
		require.Equal(t, old.Stamp, again.committed(c).Stamp)
		require.False(t, p.holds(old.Stamp))
		p.stop()
		c.requireResolved(p)
	})
}

// An uncommitted write to a slot clock from an older epoch blocks no operation.
func TestSlotClocksOfAnOlderEpoch(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 2)
		c.clock.next = 100
		release := c.members[0].hang()
		old := p.later(ctx, withCompare("key", kvtest.PutTxn(keys[0], "")))
		c.rebuild()
		release()
		<-old.done
		require.False(t, old.Outcome.Committed)
		require.Equal(t, int64(2), p.later(ctx, withCompare("key", kvtest.PutTxn(keys[1], ""))).committed(c).Stamp)
		p.stop()
		c.requireResolved(p)
	})
}

// rebuild starts a new epoch, as after the loss of the coordinator.
func (c *cluster) rebuild() {
	c.clock.mu.Lock()
	defer c.clock.mu.Unlock()
	base := int64(0)
	for _, m := range c.members {
		_, f := m.fence()
		m.put(format.KeyFence, format.Pair(c.clock.epoch+1, f))
		clock, err := format.ParseClock(m.server.Get(format.KeyClock))
		require.NoError(c.t, err)
		base = max(base, f, clock.Highest)
	}
	c.clock.epoch++
	c.clock.next = base + 1 // uncommitted stamps are allocated again
}

// holds reports whether the process has taken a stamp and is about to commit or
// abandon it.
func (p *process) holds(stamp int64) bool {
	for member := range p.c.members {
		for epoch := range int64(4) {
			if p.LowestHeld(member, epoch, stamp) == stamp {
				return true
			}
		}
	}
	return false
}

// The fencer stays below the stamps that are bound for its member, and only
// below those.
func TestLowestHeld(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		first, err := p.Take(ctx, 1, 2)
		require.NoError(t, err)
		second, err := p.Take(ctx, 0, 1)
		require.NoError(t, err)
		require.Equal(t, second[0].Rev, p.LowestHeld(0, 1, 1))
		require.Equal(t, first[1].Rev, p.LowestHeld(1, 1, first[1].Rev))
		require.Equal(t, int64(math.MaxInt64), p.LowestHeld(1, 2, 1), "in another epoch")
		p.Abandon(append(first, second...)...)
		require.Equal(t, int64(math.MaxInt64), p.LowestHeld(1, 1, 1))
	})
}
