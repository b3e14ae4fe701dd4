package commit_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func TestBusyServersAreRetried(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		rejectionCount := 0
		c.members[0].setFault(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			if rejectionCount++; rejectionCount < 20 {
				return nil, rpctypes.ErrGRPCRequestTooManyRequests
			}
			return do()
		})
		r, err := p.try(ctx, kvtest.PutTxn("a", ""))
		require.NoError(t, err)
		require.Equal(t, int64(2), r.Stamp)
	})
}

// The response to the first half of a split batch is lost. The second half does
// not hold its stamps while it waits.
func TestUnsentChunksAreRequeued(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 9)
		release := c.members[0].hang()
		head := p.later(ctx, kvtest.PutTxn(keys[8], ""))
		var all []*pending
		for i, key := range keys[:8] {
			req := kvtest.PutTxn(key, "")
			if i == 7 {
				req = kvtest.LeasedPutTxn(key, "", 99)
			}
			all = append(all, p.later(ctx, req))
		}
		release()
		requests := 0
		c.members[0].setFault(func(ctx context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			if len(written(req)) == 0 || requests == 2 {
				return do()
			}
			if requests++; requests == 1 {
				return do() // rejects the whole batch
			}
			<-ctx.Done()
			return nil, ctx.Err()
		})
		head.committed(c)
		time.Sleep(10500 * time.Millisecond) // the first half times out
		applied := 0
		for i, x := range all {
			<-x.done
			switch {
			case i == 7:
				require.ErrorIs(t, x.err, rpctypes.ErrGRPCLeaseNotFound)
				require.Equal(t, int64(14), x.Stamp, "it was rejected with a new stamp")
			case i < 4:
				require.True(t, x.Resolved)
				require.False(t, x.Outcome.Committed)
			default:
				require.Greater(t, x.committed(c).Stamp, int64(10))
				applied++
			}
		}
		require.Equal(t, 3, applied)
		p.stop()
		c.requireResolved(p)
	})
}

// An error does not say which operation caused it, so the batch is halved until
// that operation is isolated.
func TestOnlyTheInvalidOperationFails(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 60)
		release := c.members[0].hang()
		head := p.later(ctx, kvtest.PutTxn(keys[59], ""))
		given, err := p.try(ctx, kvtest.LeasedPutTxn(c.keysOn(1, 1)[0], "", 99))
		require.ErrorIs(t, err, rpctypes.ErrGRPCLeaseNotFound)
		var good []*pending
		var bad []*pending
		for i, key := range keys[:59] /* a whole batch */ {
			if i == 3 || i == 17 {
				bad = append(bad, p.later(ctx, kvtest.LeasedPutTxn(key, "", 99)))
			} else {
				good = append(good, p.later(ctx, kvtest.PutTxn(key, "")))
			}
		}
		release()
		head.committed(c)
		stamps := map[int64]bool{}
		for _, x := range good {
			stamps[x.committed(c).Stamp] = true
		}
		for _, x := range bad {
			<-x.done
			require.ErrorIs(t, x.err, rpctypes.ErrGRPCLeaseNotFound)
			require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(x.Stamp))
			stamps[x.Stamp] = true
		}
		require.Len(t, stamps, 59)
		require.Len(t, c.clock.taken, 61, "no operation needed a second stamp")
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(given.Stamp), "by the batch that was halved")
		require.Equal(t, "a", c.marksOf(1, given.Stamp)[0].member)
		require.Zero(t, p.rejected)
		p.stop()
		c.requireResolved(p)
	})
}

// Values in a caller's context are meant for the caller's own servers.
func TestCallersContextValuesDoNotReachTheMember(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		type name struct{}
		var seen []any
		c.members[0].setFault(func(ctx context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			seen = append(seen, ctx.Value(name{}))
			return do()
		})
		_, err := p.try(context.WithValue(ctx, name{}, "value"), kvtest.PutTxn("a", ""))
		require.NoError(t, err)
		require.Equal(t, []any{nil}, seen)
		p.stop()
		c.requireResolved(p)
	})
}
