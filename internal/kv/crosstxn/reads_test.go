package crosstxn_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// putAll puts a value at some keys in one transaction.
func putAll(t *testing.T, e *engine.Engine, value string, keys ...string) {
	t.Helper()
	req := &pb.TxnRequest{}
	for _, k := range keys {
		req.Success = append(req.Success, kvtest.Put(k, value))
	}
	fakemeta.Do(t, e, req)
}

// begin runs a transaction in the background.
func begin(t *testing.T, e *engine.Engine, txn *pb.TxnRequest) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := e.Writes.Do(t.Context(), txn)
		done <- err
	}()
	return done
}

// writable checks that keys can be written without a long wait.
func writable(t *testing.T, e *engine.Engine, keys ...string) {
	t.Helper()
	for _, key := range keys {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		_, err := e.Writes.Do(ctx, kvtest.PutTxn(key, "other"))
		cancel()
		require.NoError(t, err, "the write does not need the unavailable member")
	}
}

// A transaction may read at a revision that cannot close while another member
// is unavailable. It waits without holding locks.
func TestReadsOfAnUnavailableMemberHoldNoLocks(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		a, b, c := w.Key(0, 0), w.Key(1, 0), w.Key(2, 0)
		// The key is now cached, so the next write allocates a stamp before it
		// contacts the member.
		writable(t, w.Engine, c)
		thaw := w.Gates[2].Freeze(nil)
		defer thaw()
		unsettled := begin(t, w.Engine, kvtest.PutTxn(c, "unsettled"))
		synctest.Wait()
		resp, err := w.Writes.Do(t.Context(), kvtest.PutTxn(a, "recent"))
		require.NoError(t, err)

		waits := begin(t, w.Engine, &pb.TxnRequest{Success: []*pb.RequestOp{
			kvtest.Put(a, "late"), kvtest.Put(b, "late"), request.Range(&pb.RangeRequest{Key: []byte(c), Revision: resp.Header.Revision}),
		}})
		time.Sleep(time.Second)
		writable(t, w.Engine, a, b)
		require.Empty(t, waits)
		thaw()
		require.NoError(t, <-unsettled)
		require.NoError(t, <-waits)
		require.Contains(t, string(w.Cluster.Members[0].Get(a)), "late")
	})
}

// A member may become unavailable between the lock response and the reads under
// that lock.
func TestMemberFailureUnderLocksFreesTheOthers(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		a, b := w.Key(0, 0), w.Key(1, 0)
		writable(t, w.Engine, a, b)
		stranger := w.Open() // It does not know the versions of keys that it has not written.
		gone := make(chan func(), 1)
		w.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			resp, err := do()
			if etcdfake.Writes(req) {
				gone <- w.Gates[1].Freeze(nil)
			}
			return resp, err
		})
		waits := begin(t, stranger, &pb.TxnRequest{
			Compare: []*pb.Compare{{
				Key: []byte("k"), RangeEnd: []byte("l"), Target: pb.Compare_VERSION, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{},
			}},
			Success: []*pb.RequestOp{kvtest.Put(a, "late")},
		})
		thaw := <-gone
		defer thaw()
		time.Sleep(time.Second)
		writable(t, stranger, a)
		require.Empty(t, waits)
		thaw()
		require.NoError(t, <-waits)
		require.Contains(t, string(w.Cluster.Members[0].Get(a)), "late")
	})
}

// A compare of a range must not be evaluated without the headers of its keys.
func TestAFailedReadUnderLocksCommitsNothing(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		a, b := w.Key(0, 0), w.Key(1, 0)
		writable(t, w.Engine, a, b)
		stranger := w.Open() // It does not know the versions of keys that it has not written.
		var locked atomic.Bool
		w.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if etcdfake.Writes(req) {
				locked.Store(true)
			} else if locked.Load() {
				return nil, errors.New("the disk is on fire")
			}
			return do()
		})
		_, err := stranger.Writes.Do(t.Context(), &pb.TxnRequest{
			Compare: []*pb.Compare{{
				Key: []byte("k"), RangeEnd: []byte("l"), Target: pb.Compare_VERSION, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{},
			}},
			Success: []*pb.RequestOp{kvtest.Put(a, "late")},
			Failure: []*pb.RequestOp{kvtest.Put(a, "late")},
		})
		require.ErrorContains(t, err, "the disk is on fire")
		w.Gates[1].Set(nil)
		require.NotContains(t, string(w.Cluster.Members[0].Get(a)), "late")
		writable(t, stranger, a, b)
	})
}
