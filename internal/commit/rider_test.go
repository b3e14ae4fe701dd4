package commit_test

import (
	"cmp"
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/commit"
	"github.com/metaetcd/metaetcd/internal/manifest"
	"github.com/metaetcd/metaetcd/internal/record"
	"github.com/metaetcd/metaetcd/internal/request"
	"github.com/metaetcd/metaetcd/internal/translate"
)

// rider is a part of a transaction with a stamp, which puts a key and lands once. over gets what it is told.
func (c *cluster) rider(key string, stamp int64) (r *commit.Rider, over chan int64) {
	slot := record.SlotKey(c.ring.Slot([]byte(key)))
	over = make(chan int64, 2)
	return &commit.Rider{Over: func(rev int64) { over <- rev }, Part: &translate.Guarded{
		Stamp: stamp, Names: []manifest.Name{{Touch: manifest.Put, Key: []byte(key)}},
		Part: &manifest.Part{Shares: []manifest.Share{{Member: 1, Parts: 1}}},
		Txn: &pb.TxnRequest{Compare: []*pb.Compare{request.ValueBelow(slot, record.Number(stamp))}, Success: []*pb.RequestOp{
			request.Put(&pb.PutRequest{Key: []byte(key), Value: record.Header{Stamp: stamp, Create: stamp}.Value([]byte("part"))}),
			request.Put(&pb.PutRequest{Key: slot, Value: record.Number(stamp)}),
		}},
	}}, over
}

// stamp takes one for a part.
func (c *cluster) stamp() int64 {
	s, _, err := c.clock.Take(ctx, 1)
	require.NoError(c.t, err)
	return s
}

func TestRidersTravelWithTheNextFlight(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 4)
		alone, over := c.rider(keys[0], c.stamp())
		p.Ride(0, alone)
		rev := <-over
		require.Equal(t, c.members[0].server.Revision(), rev, "nothing else has to go there")

		release := c.members[0].hang()
		first := p.later(ctx, put(keys[1], ""))
		with, over := c.rider(keys[2], c.stamp())
		p.Ride(0, with)
		second := p.later(ctx, put(keys[3], ""))
		before := c.requests()
		release()
		first.landed(c)
		r := second.landed(c)
		require.Equal(t, r.Outcome.MemberRev, <-over)
		require.LessOrEqual(t, c.requests()-before, 1)
		require.Equal(t, []manifest.Kind{manifest.Parted}, c.fates(with.Part.Stamp))
		p.stop()
		c.settled()
	})
}

// What keeps a flight from landing is told to the owners of its riders, once, and the operations come to their end without them.
func TestRidersThatDoNotLand(t *testing.T) {
	for name, upset := range map[string]func(c *cluster, p *process, r *commit.Rider){
		"refused": func(c *cluster, _ *process, r *commit.Rider) {
			c.members[0].put(string(record.SlotKey(c.ring.Slot(r.Part.Names[0].Key))), record.Number(1000))
		},
		"answer lost":   func(c *cluster, _ *process, _ *commit.Rider) { c.members[0].setFault(loseReply) },
		"request lost":  func(c *cluster, _ *process, _ *commit.Rider) { c.members[0].setFault(loseRequest) },
		"not theirs":    func(_ *cluster, _ *process, r *commit.Rider) { r.Part.Txn.Success[0].GetRequestPut().Lease = 7 }, // a lease that there is not
		"process ended": func(_ *cluster, p *process, _ *commit.Rider) { p.Shut() },
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				p := c.start(nil)
				keys := c.keysOn(0, 2)
				r, over := c.rider(keys[0], c.stamp())
				open := c.clock.shut() // so that both travel together
				op := p.later(ctx, put(keys[1], ""))
				p.Ride(0, r)
				upset(c, p, r)
				open()
				time.Sleep(time.Minute)
				c.members[0].setFault(nil)
				time.Sleep(time.Minute)
				require.Len(t, over, 1)
				require.Zero(t, <-over)
				if <-op.done; name != "process ended" {
					require.NoError(t, op.err)
				}
			})
		})
	}
}

// A part goes without its guard where nobody else has written since before its decision, and lands once all the same.
func TestRidersWithoutGuards(t *testing.T) {
	for name, tt := range map[string]struct {
		brought bool // by somebody else
		since   int  // puts of the process after that
		guarded bool
	}{
		"nobody else":                     {since: 20},
		"somebody has just brought it":    {brought: true},
		"somebody brought it a while ago": {brought: true, since: 20, guarded: true},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				p, keys := c.start(nil), c.keysOn(0, 2)
				p.Trust(2, 3)
				p.putSome(keys[1], 8)
				r, over := c.rider(keys[0], c.stamp())
				r.Part.After = p.Reached(0)
				if tt.brought {
					same, there := c.rider(keys[0], r.Part.Stamp)
					c.start(nil).Ride(0, same)
					require.Positive(t, <-there)
				}
				p.putSome(keys[1], tt.since)
				var sent *pb.TxnRequest
				c.members[0].setFault(func(_ context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
					sent = cmp.Or(sent, req)
					return do()
				})
				p.Ride(0, r)
				require.Equal(t, tt.brought, <-over == 0)
				require.Equal(t, []manifest.Kind{manifest.Parted}, c.fates(r.Part.Stamp))
				require.True(t, relies(sent))
				require.Equal(t, tt.guarded, slices.ContainsFunc(sent.Compare, func(c *pb.Compare) bool { return record.KindOf(c.Key) == record.Slot }))
			})
		})
	}
}

// A process that occupies a member writes there; nobody else does.
func TestOperationsDemandTheLock(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		lock := record.Holder{ID: record.NewTxnID()}.Value()
		c.members[0].put(record.KeyLock, lock)
		p := c.start(nil, func(cfg *commit.Config) { cfg.Lock = func(int) []byte { return lock } })
		q := c.start(nil)
		key := c.keysOn(0, 1)[0]
		r, err := q.try(ctx, put(key, ""))
		require.NoError(t, err)
		require.True(t, r.Outcome.Fenced)
		r, err = p.try(ctx, put(key, ""))
		require.NoError(t, err)
		require.True(t, r.Outcome.Landed)
		c.members[0].put(record.KeyLock, nil)
		r, err = p.try(ctx, put(key, ""))
		require.NoError(t, err)
		require.True(t, r.Outcome.Fenced)
	})
}

// While slots are shut, what touches them gets no stamp; they are shut when it is known what became of all that was sent before.
func TestShutSlots(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		unknown := 0
		p := c.start(nil, func(cfg *commit.Config) {
			cfg.Slots, cfg.SlotOf, cfg.OnUnknown = c.ring.Slots(), c.ring.Slot, func() { unknown++ }
		})
		keys := c.keysOn(0, 2)
		slot := c.ring.Slot([]byte(keys[0]))
		release := c.members[0].hang()
		sent := p.later(ctx, put(keys[0], ""))
		shut := make(chan error, 1)
		go func() { shut <- p.ShutSlots(ctx, slot) }()
		synctest.Wait()
		require.Empty(t, shut)
		release()
		sent.landed(c)
		require.NoError(t, <-shut)

		next := c.clock.next
		waits := p.later(ctx, put(keys[0], ""))
		left, leave := context.WithCancel(ctx)
		leaves := p.later(left, put(keys[0], ""))
		synctest.Wait()
		require.Equal(t, next, c.clock.next, "no stamps")
		leave()
		<-leaves.done
		require.ErrorIs(t, leaves.err, context.Canceled)
		member, op := p.op(put(keys[0], ""))
		op.Alone = true
		_, err := p.Do(ctx, member, op)
		require.NoError(t, err, "who has shut it passes")
		p.OpenSlots(slot)
		waits.landed(c)
		require.Zero(t, unknown)
	})
}
