package write_test

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A put that returns no previous value succeeds when its response is lost, even
// if that value has been compacted.
func TestPutWithLostResponseNeedsNoHistory(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "first"))
		other := w.Open()
		var lost atomic.Bool
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if !mentions(req, "mine") || lost.Swap(true) {
				return do()
			}
			if _, err := do(); err != nil {
				return nil, err
			}
			fakemeta.Do(t, other, kvtest.PutTxn(key, "theirs"))
			_, err := other.Compact(context.Background(), &pb.CompactionRequest{Revision: fakemeta.Do(t, other, kvtest.PutTxn(key, "theirs"))})
			require.NoError(t, err)
			return nil, etcdfake.ErrLost
		})
		rev := fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "mine"))
		require.True(t, lost.Load())
		require.Less(t, rev, w.get(key).ModRevision)
	})
}

// If a write's request is lost while the process closes, the caller learns that
// it did not commit.
func TestCloseResolvesLostWrites(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "first"))
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if !mentions(req, "mine") {
				return do()
			}
			go w.Close()
			<-w.Stopper.Context().Done()
			return nil, etcdfake.ErrLost
		})
		_, err := w.Writes.Do(t.Context(), kvtest.PutTxn(key, "mine"))
		require.ErrorIs(t, err, syncutil.ErrClosed)
		require.NotErrorIs(t, err, commit.ErrUnknown)
	})
}

// A put returns the same result whether or not the member's response arrives.
func TestPut(t *testing.T) {
	for _, lost := range []bool{false, true} {
		for _, prev := range []bool{false, true} {
			run(t, func(t *testing.T, w *world) {
				key := w.Key(0, 0)
				fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "before"))
				var met atomic.Bool
				w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					resp, err := do()
					if lost && etcdfake.Writes(req) && !met.Swap(true) {
						return nil, etcdfake.ErrLost
					}
					return resp, err
				})
				resp, err := w.Writes.Put(t.Context(), &pb.PutRequest{Key: []byte(key), PrevKv: prev})
				require.NoError(t, err)
				require.Equal(t, resp.Header.Revision, w.Feeds.Returned())
				require.Equal(t, resp.Header.Revision, w.get(key).ModRevision)
				require.Equal(t, prev, string(resp.PrevKv.GetValue()) == "before")
			})
		}
	}
}
