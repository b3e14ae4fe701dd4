package write_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// soon runs a transaction on the first member and limits how often it may read
// key. Until the transaction takes locks, before and after run around each
// read.
func (w *world) soon(limit int32, key string, r *pb.TxnRequest, before, after func()) (*pb.TxnResponse, error) {
	w.t.Helper()
	ctx, cancel := context.WithCancel(w.t.Context())
	defer cancel()
	reads, locked := atomic.Int32{}, atomic.Bool{}
	w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if locks(req) {
			locked.Store(true)
		}
		if etcdfake.Writes(req) || !mentions(req, key) || locked.Load() {
			return do()
		}
		if reads.Add(1) > limit {
			cancel()
			return do()
		}
		before()
		defer after()
		return do()
	})
	defer w.Gates[0].Set(nil)
	resp, err := w.Writes.Do(ctx, r)
	require.LessOrEqual(w.t, reads.Load(), limit, "it reads again and again")
	return resp, err
}

func nothing() {}

// The process puts the key between each read of its value and the write that
// depends on that read.
func TestPutsDoNotStarveWritesThatNeedTheValue(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		keep := kvtest.Txn(request.Put(&pb.PutRequest{Key: []byte(key), IgnoreValue: true}))
		_, err := w.soon(2, key, keep, nothing, nothing)
		require.ErrorIs(t, err, rpctypes.ErrGRPCKeyNotFound)
		ifValue := kvtest.PutTxn(key, "mine")
		ifValue.Compare = []*pb.Compare{{Key: []byte(key), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte("v")}}}
		ifVersion := kvtest.PutTxn(key, "mine")
		ifVersion.Compare = []*pb.Compare{{Key: []byte(key), Target: pb.Compare_VERSION, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{Version: 1}}}
		for name, r := range map[string]*pb.TxnRequest{"the value is kept": keep, "the value is compared": ifValue, "the version is compared": ifVersion} {
			fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))
			last := fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))
			resp, err := w.soon(1, key, r, nothing, func() { last = fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v")) })
			require.NoError(t, err, name)
			require.True(t, resp.Succeeded, name)
			require.Greater(t, resp.Header.Revision, last, name)
			require.Equal(t, resp.Header.Revision, w.get(key).ModRevision, name)
		}
	})
}

// The transaction commits while another member is unavailable.
func TestReadAtARevisionNeedsOnlyItsMember(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		thaw := w.Gates[1].Freeze(nil)
		defer thaw()
		go func() { _, _ = w.Writes.Do(t.Context(), kvtest.PutTxn(w.Key(1, 0), "held")) }()
		synctest.Wait()
		rev := fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "before"))
		require.Equal(t, rev, w.get(key).ModRevision)
		r := kvtest.PutTxn(key, "after")
		r.Success = append(r.Success, request.Range(&pb.RangeRequest{Key: []byte(key), Revision: rev}))
		resp, err := w.soon(2, key, r, nothing, nothing) // both reads are for the response
		require.NoError(t, err)
		require.Less(t, w.Feeds.Closed(), rev, "the other member holds up the closed revision")
		require.Equal(t, "before", string(resp.Responses[1].GetResponseRange().Kvs[0].Value))
	})
}

// A transaction uses the states read for it even if the cache cannot hold them.
func TestASmallCacheIsEnough(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakemeta.New(t, 2)
		c.CacheEntries = 1
		w := &world{fakemeta.World{Cluster: c, Engine: c.Open()}, t}
		a, b := w.Key(0, 0)+"a", w.Key(0, 0)+"b"
		swap := kvtest.PutTxn(b, "v")
		for _, key := range []string{a, w.Key(0, 0) + "c"} {
			swap.Compare = append(swap.Compare, request.ModIs([]byte(key), fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))))
		}
		w.Engine = c.Open() // with an empty cache
		resp, err := w.soon(1, a, swap, nothing, nothing)
		require.NoError(t, err)
		require.True(t, resp.Succeeded)
	})
}

// The key is briefly deleted whenever the transaction reads it.
func TestRepeatedMissesLeadToLocks(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))
		keep := kvtest.Txn(request.Put(&pb.PutRequest{Key: []byte(key), IgnoreValue: true}))
		restore := func() {
			fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))
			synctest.Wait() // Until the log has the put, a snapshot may rightly show the key as deleted.
		}
		resp, err := w.soon(20, key, keep, func() { fakemeta.Do(t, w.Engine, kvtest.DeleteTxn(key, "")) }, restore)
		require.NoError(t, err)
		require.Equal(t, resp.Header.Revision, w.get(key).ModRevision)
	})
}
