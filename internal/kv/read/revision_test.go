package read_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Any write stamped before a read may have been acknowledged, so the read waits
// until the clock's revision is closed.
func TestALinearizableReadWaitsForTheClosedRevision(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.Put(w.Key(0, 0), "old")
		thaw := w.Gates[1].Freeze(etcdfake.Writes)
		put := w.startPut(w.Key(1, 0), "new")
		done := w.startRange(everything())
		require.Empty(t, done)
		thaw()
		got := <-done
		require.ElementsMatch(t, []string{"old", "new"}, got.values(t))
		require.GreaterOrEqual(t, got.Header.Revision, put())
	})
}

// A serializable read covers the writes that this process has acknowledged,
// even if they are not closed and the coordinator is unavailable.
func TestSerializableReadCoversReturnedRevision(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		thaw := w.Gates[1].Freeze(nil)
		put := w.startPut(w.Key(1, 0), "held")
		returned := w.Put(w.Key(0, 0), "returned")
		require.Less(t, w.Feeds.Closed(), returned, "the other member holds up the closed revision")
		clock := w.Cluster.Clock.Freeze(nil)
		r := get(w.Key(0, 0))
		r.Serializable = true
		got := <-w.startRange(r)
		require.Equal(t, []string{"returned"}, got.values(t))
		require.GreaterOrEqual(t, got.Header.Revision, returned)
		require.Empty(t, w.startRange(get(w.Key(0, 0))), "a linearizable one needs the coordinator")
		clock()
		thaw()
		put()
	})
}

func TestAReadAtARevision(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		first, second := w.Put(key, "1"), w.Put(key, "2")
		at := func(rev int64, serializable bool) rangeResult {
			r := get(key)
			r.Revision, r.Serializable = rev, serializable
			return <-w.startRange(r)
		}
		for _, serializable := range []bool{false, true} {
			got := at(first, serializable)
			require.Equal(t, []string{"1"}, got.values(t))
			require.GreaterOrEqual(t, got.Header.Revision, second, "the header must have the current revision")
			require.Equal(t, []string{"2"}, at(second, serializable).values(t))
			require.ErrorIs(t, at(second+1, serializable).err, rpctypes.ErrGRPCFutureRev)
		}
		w.Feeds.Compacted.Raise(second)
		for _, serializable := range []bool{false, true} {
			got := at(first, serializable)
			require.ErrorIs(t, got.err, rpctypes.ErrGRPCCompacted)
			require.ErrorAs(t, got.err, new(read.RequestedRevisionError), "the request named the revision")
			require.Equal(t, []string{"2"}, at(second, serializable).values(t), "the compacted revision must stay readable")
		}
	})
}

// If compaction overtakes a read that did not request a revision, the process
// catches up and reads again.
func TestOvertakenReadIsRetried(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		calls := 0
		err := w.Reads.Serve(t.Context(), func(*feed.Feed) error {
			if calls++; calls == 1 {
				return rpctypes.ErrGRPCCompacted
			}
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, 2, calls)
		calls = 0
		err = w.Reads.Serve(t.Context(), func(*feed.Feed) error {
			calls++
			return read.WrapIfRequested(rpctypes.ErrGRPCCompacted, true)
		})
		require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
		require.Equal(t, 1, calls)
	})
}

// Another process, which can reach all members, has compacted above this one's
// closed revision.
func TestOvertakenReadIgnoresOtherMembers(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		thaw := w.Gates[1].Freeze(nil)
		put := w.startPut(w.Key(1, 0), "held")
		w.Put(key, "old")
		overtaken, rev := false, int64(0)
		w.Gates[0].Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) == key && !overtaken {
				overtaken = true
				rev = w.Put(key, "new")
				require.NoError(t, w.Engine.Members[0].RaiseCompacted(ctx, rev))
				return nil, rpctypes.ErrGRPCCompacted
			}
			return do()
		})
		done := w.startRange(&pb.RangeRequest{Key: []byte(key), RangeEnd: keyspace.PrefixEnd([]byte(key))})
		time.Sleep(3 * time.Second)
		synctest.Wait()
		require.Len(t, done, 1, "it must not wait for the other member")
		require.Equal(t, []string{"new"}, (<-done).values(t))
		require.True(t, overtaken)
		require.Less(t, w.Feeds.Closed(), rev)
		thaw()
		put()
	})
}

// One member stores the compacted revision. Reads of other members do not wait
// for it while it is unavailable.
func TestOvertakenReadWithoutCompactionRecord(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(1, 0)
		w.Put(key, "v")
		defer w.Gates[0].Freeze(nil)()
		w.Cluster.Members[0].SetDown(true)
		var overtaken atomic.Bool
		w.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) == key && !overtaken.Swap(true) {
				return nil, rpctypes.ErrGRPCCompacted
			}
			return do()
		})
		done := w.startRange(&pb.RangeRequest{Key: []byte(key), RangeEnd: keyspace.PrefixEnd([]byte(key))})
		time.Sleep(10 * time.Second)
		synctest.Wait()
		require.Len(t, done, 1, "it must not wait for the record")
		require.Equal(t, []string{"v"}, (<-done).values(t))
		require.True(t, overtaken.Load())
	})
}

// One member rejects a list as compacted while another member that the list
// needs is unavailable.
func TestOvertakenReadWaitsForItsMembers(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.Put(w.Key(0, 0), "v")
		rev := w.Put(w.Key(1, 0), "v")
		w.Put(w.Key(1, 0), "later")
		var overtaken, unavailable atomic.Bool
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && len(r.RangeEnd) > 0 && !overtaken.Swap(true) {
				unavailable.Store(true)
				return nil, rpctypes.ErrGRPCCompacted
			}
			return do()
		})
		w.Gates[1].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if unavailable.Load() {
				return nil, status.Error(codes.Unavailable, "unavailable")
			}
			return do()
		})
		done := w.startRange(&pb.RangeRequest{Key: []byte{1}, RangeEnd: []byte{0}, Revision: rev})
		time.Sleep(10 * time.Second)
		synctest.Wait()
		require.True(t, overtaken.Load())
		require.Empty(t, done, "the other member is unavailable")
		unavailable.Store(false)
		require.Equal(t, []string{"v", "v"}, (<-done).values(t))
	})
}

// A get proceeds with only the key's member. It still waits for
// the clock, whose revision makes it linearizable.
func TestUnavailableMemberDoesNotBlockOtherReads(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.Put(w.Key(0, 0), "v")
		thaw := w.Gates[1].Freeze(nil)
		put := w.startPut(w.Key(1, 0), "held")
		clock := w.Cluster.Clock.Freeze(nil)
		done := w.startRange(get(w.Key(0, 0)))
		time.Sleep(3 * time.Second)
		synctest.Wait()
		require.Empty(t, done, "the clock has not responded")
		clock()
		began := time.Now()
		got := <-done
		require.Equal(t, []string{"v"}, got.values(t))
		require.Less(t, time.Since(began), 10*time.Millisecond)
		require.Less(t, w.Feeds.Closed(), got.Header.Revision, "it did not wait for the other member")
		thaw()
		put()
	})
}

// A rebuilt clock may never reach a revision that was read from the old one, so
// a read must not wait for that revision.
func TestReadSurvivesClockRebuild(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		w.Put(key, "v")
		_, old, err := w.Engine.Clock.Take(t.Context(), 1000) // as if by a process that then dies
		require.NoError(t, err)
		for _, g := range w.Gates { // keep those stamps from being fenced
			g.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if raises(req, old) {
					return nil, etcdfake.ErrLost
				}
				return do()
			})
		}
		done := w.startRange(everything())
		require.Empty(t, done)
		w.Coordinator.Wipe()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		select {
		case got := <-done:
			require.Equal(t, []string{"v"}, got.values(t))
			require.NotEqual(t, uint64(old), got.Header.RaftTerm)
		case <-ctx.Done():
			require.Fail(t, "it waits for a reading of the old clock")
		}
	})
}

// raises reports whether a request raises a fence in an epoch.
func raises(req proto.Message, epoch int64) bool {
	txn, _ := req.(*pb.TxnRequest)
	for _, op := range txn.GetSuccess() {
		if p := op.GetRequestPut(); p != nil && string(p.Key) == format.KeyFence {
			e, _, err := format.ParsePair(p.Value)
			return err == nil && e == epoch
		}
	}
	return false
}

// The revision is closed only for the key, because another member is
// unavailable. Reading at it raises the returned revision.
func TestSerializableReadsDoNotGoBack(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key, other := w.Key(0, 0), w.Open()
		w.Put(key, "old")
		thaw := w.Gates[1].Freeze(nil)
		put := w.startPut(w.Key(1, 0), "held")
		resp, err := other.Writes.Do(t.Context(), kvtest.PutTxn(key, "new"))
		require.NoError(t, err)
		rev := resp.Header.Revision
		// closes it on the key's member for all processes
		_, err = other.Reads.Range(t.Context(), get(key))
		require.NoError(t, err)
		synctest.Wait()
		require.Less(t, w.Feeds.Known(), rev)
		r := get(key)
		r.Serializable = true
		for _, r.Revision = range []int64{rev, 0} {
			got := <-w.startRange(r)
			require.Equal(t, []string{"new"}, got.values(t))
			require.GreaterOrEqual(t, got.Header.Revision, rev)
		}
		thaw()
		put()
	})
}
