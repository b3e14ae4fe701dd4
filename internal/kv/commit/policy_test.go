package commit_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// While a marks-only batch is in flight, a single writer keeps its guards. It
// must therefore limit a batch to the operations that fit with their guards.
func TestBatchesConcurrentWithMarksStayFlat(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		p.SetSingleWriterLimits(1, 0)
		keys := c.keysOn(0, 118)
		p.putSome(keys[0], 4)
		c.members[0].setFault(func(_ context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			if len(written(req)) == 0 {
				time.Sleep(20 * time.Millisecond)
			}
			time.Sleep(time.Millisecond)
			nested := 0
			for _, op := range req.Success {
				if op.GetRequestTxn() != nil {
					nested++
				}
			}
			require.LessOrEqual(t, nested, 1, "which raises the clock")
			return do()
		})
		_, op := c.op(kvtest.PutTxn(keys[0], ""))
		op.Build = func(int64, int, *translate.SingleWriter) (*translate.Guarded, error) { return nil, errNothing }
		_, err := p.Do(ctx, 0, op)
		require.ErrorIs(t, err, errNothing)
		synctest.Wait()
		var puts []*pending
		for _, k := range keys {
			puts = append(puts, p.later(ctx, kvtest.PutTxn(k, "")))
		}
		for _, x := range puts {
			x.committed(c)
		}
		p.stop()
		c.requireResolved(p)
	})
}
