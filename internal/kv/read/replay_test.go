package read_test

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Each read in a transaction sees the writes before it and none after it.
func TestReplayPreservesOperationOrder(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		a, b := w.Key(0, 0)+"a", w.Key(0, 0)+"b"
		w.Put(a, "1")
		w.Put(b, "1")
		resp, err := w.Writes.Do(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{
			request.Range(get(a)),
			request.Put(&pb.PutRequest{Key: []byte(a), Value: []byte("2"), PrevKv: true}),
			request.Range(everything()),
			request.Delete(&pb.DeleteRangeRequest{Key: []byte(b), PrevKv: true}),
			request.Range(everything()),
		}})
		require.NoError(t, err)
		texts := func(i int) []string {
			return rangeResult{RangeResponse: resp.Responses[i].GetResponseRange()}.values(t)
		}
		require.Equal(t, []string{"1"}, texts(0))
		require.Equal(t, "1", string(resp.Responses[1].GetResponsePut().PrevKv.Value))
		require.Equal(t, []string{"2", "1"}, texts(2))
		require.Equal(t, "1", string(resp.Responses[3].GetResponseDeleteRange().PrevKvs[0].Value))
		require.Equal(t, []string{"2"}, texts(4))
		require.Equal(t, resp.Header.Revision, resp.Responses[4].GetResponseRange().Kvs[0].ModRevision)
	})
}

// If a write's response is lost, the write is found in the log and its response
// is reconstructed.
func TestLostResponseIsReplayed(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		w.Put(key, "1")
		lost := false
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			resp, err := do()
			if etcdfake.Writes(req) && !lost {
				lost = true
				return nil, etcdfake.ErrLost
			}
			return resp, err
		})
		resp, err := w.Writes.Do(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{
			request.Put(&pb.PutRequest{Key: []byte(key), Value: []byte("2"), PrevKv: true}),
		}})
		require.NoError(t, err)
		require.True(t, lost)
		require.Equal(t, "1", string(resp.Responses[0].GetResponsePut().PrevKv.Value))
		got := <-w.startRange(get(key))
		require.Equal(t, []string{"2"}, got.values(t))
		require.EqualValues(t, 2, got.Kvs[0].Version, "it was written once")
		require.Equal(t, resp.Header.Revision, got.Kvs[0].ModRevision)
	})
}

// A transaction reads its compared keys in several requests. A compaction
// between them must not fail it.
func TestTxnSurvivesCompactionBetweenReads(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key, m := w.Key(0, 0), w.Cluster.Members[0]
		other := world{fakemeta.World{Cluster: w.Cluster, Engine: w.Open()}, t}
		other.Put(key+"a", "v") // so this process has no cached header
		compacted := false
		w.Gates[0].Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) == key+"a" && r.Revision > 0 && !compacted {
				compacted = true
				w.compact(0)
				require.Greater(t, m.Compacted(), r.Revision)
			}
			return do()
		})
		resp, err := w.Writes.Do(t.Context(), &pb.TxnRequest{
			Compare: []*pb.Compare{request.ModBelow([]byte(key), keyspace.PrefixEnd([]byte(key)), math.MaxInt64)},
			Success: []*pb.RequestOp{kvtest.Put(key, "v")},
		})
		require.NoError(t, err)
		require.True(t, resp.Succeeded)
		require.True(t, compacted)
	})
}

// A cross-member transaction holds locks while it reads its compared ranges, so
// it must not read the keys between them.
func TestKeysBetweenComparedRangesAreNotRead(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		first, between, last := w.Key(0, 0)+"a", w.Key(0, 0)+"b", w.Key(0, 0)+"c"
		other := world{fakemeta.World{Cluster: w.Cluster, Engine: w.Open()}, t}
		for _, key := range []string{first, between, last} {
			other.Put(key, "v") // so this process has no cached headers
		}
		req := kvtest.PutTxn(w.Key(1, 0), "v")
		for _, key := range []string{first, last} {
			req.Compare = append(req.Compare, request.ModBelow([]byte(key), keyspace.PrefixEnd([]byte(key)), math.MaxInt64))
		}
		var read atomic.Bool
		w.Gates[0].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			resp, err := do()
			if err == nil && strings.Contains(prototext.Format(resp), between) {
				read.Store(true)
			}
			return resp, err
		})
		resp, err := w.Writes.Do(t.Context(), req)
		require.NoError(t, err)
		require.True(t, resp.Succeeded)
		require.False(t, read.Load())
	})
}

// A cross-member transaction does not read a compared range key by key while it
// holds locks.
func TestComparedRangeIsReadInOneRequest(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		prefix := w.Key(0, 0)
		var puts []*pb.RequestOp
		for i := range 100 {
			puts = append(puts, kvtest.Put(fmt.Sprintf("%s%02d", prefix, i), "v"))
		}
		// so this process has no cached headers
		_, err := w.Open().Writes.Do(t.Context(), &pb.TxnRequest{Success: puts})
		require.NoError(t, err)
		var reads atomic.Int64 // The part of this member is applied in the background.
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			reads.Add(int64(strings.Count(prototext.Format(req), "serializable:")))
			return do()
		})
		resp, err := w.Writes.Do(t.Context(), &pb.TxnRequest{
			Compare: []*pb.Compare{request.ModBelow([]byte(prefix), keyspace.PrefixEnd([]byte(prefix)), math.MaxInt64)},
			Success: []*pb.RequestOp{kvtest.Put(w.Key(1, 0), "v")},
		})
		require.NoError(t, err)
		require.True(t, resp.Succeeded)
		require.EqualValues(t, 1, reads.Load())
	})
}

// etcd serves a transaction of many reads in one round trip, so the reads must
// not run one after another.
func TestTxnReadsRunConcurrently(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		const keys, trip = 60, 100 * time.Millisecond
		var gets, puts []*pb.RequestOp
		for i := range keys {
			key := fmt.Sprintf("%s%02d", w.Key(0, 0), i)
			gets, puts = append(gets, request.Range(get(key))), append(puts, kvtest.Put(key, key))
		}
		_, err := w.Writes.Do(t.Context(), &pb.TxnRequest{Success: puts})
		require.NoError(t, err)
		w.Gates[0].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			time.Sleep(trip)
			return do()
		})
		for _, more := range [][]*pb.RequestOp{nil, puts} {
			began := time.Now()
			resp, err := w.Writes.Do(t.Context(), &pb.TxnRequest{Success: slices.Concat(gets, more)})
			require.NoError(t, err)
			for i := range gets {
				kv := resp.Responses[i].GetResponseRange().Kvs[0]
				require.Equal(t, puts[i].GetRequestPut().Value, kv.Value)
				require.EqualValues(t, 1, kv.Version, "it is read before it is put")
			}
			require.Less(t, time.Since(began), keys/3*trip, "%d writes", len(more))
		}
	})
}

// A stream starts with a small chunk, then grows, and returns one snapshot in
// key order.
func TestStreamChunksGrow(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		var want []string
		for member := range w.Cluster.Members {
			var ops []*pb.RequestOp
			for i := range 100 {
				key := fmt.Sprintf("%s%03d", w.Key(member, 0), i)
				want = append(want, key)
				ops = append(ops, kvtest.Put(key, "v"))
			}
			_, err := w.Writes.Do(t.Context(), &pb.TxnRequest{Success: ops})
			require.NoError(t, err)
		}
		slices.Sort(want)
		var keys []string
		var sizes []int
		var last *pb.RangeResponse
		err := w.stream(everything(), func(r *pb.RangeResponse) error {
			require.Nil(t, last.GetHeader(), "only the last chunk has a header")
			for _, kv := range r.Kvs {
				keys = append(keys, string(kv.Key))
			}
			sizes, last = append(sizes, len(r.Kvs)), r
			if len(sizes) == 1 {
				w.Put(want[150], "later")
			}
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, want, keys)
		require.Equal(t, []int{10, 160, 30}, sizes)
		require.EqualValues(t, 200, last.Count)
		require.False(t, last.More)

		err = w.stream(everything(), func(r *pb.RangeResponse) error {
			require.Len(t, r.Kvs, 200, "the size of the pairs is known by now")
			return nil
		})
		require.NoError(t, err)
	})
}

// Compaction overtakes the feed while the last chunk waits for its header. The
// chunk is sent once the feed is replaced.
func TestStreamSurvivesFeedReplacement(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		req := everything()
		req.Revision = w.Put(key, "v")
		before := w.Feeds.Now()
		thaw := w.Gates[1].Freeze(etcdfake.Writes)
		put := w.startPut(w.Key(1, 0), "stamped")
		var got []string
		done := make(chan error, 1)
		go func() {
			done <- w.stream(req, func(r *pb.RangeResponse) error {
				for _, kv := range r.Kvs {
					got = append(got, string(kv.Key))
				}
				return nil
			})
		}()
		synctest.Wait()
		require.Empty(t, done, "it must wait for the write in flight")

		w.overtake(0)
		<-before.Done()
		thaw()
		put()
		require.NoError(t, <-done)
		require.Equal(t, []string{key}, got)
	})
}

// Compaction overtakes the feed mid-stream, and the new feed opens without one
// member. The stream waits until its revision is closed there.
func TestAStreamWaitsForItsRevision(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		var want, got []string
		for member := range w.Cluster.Members {
			for i := range 2 * 10 {
				want = append(want, fmt.Sprintf("%s%02d", w.Key(member, 0), i))
				w.Put(want[len(want)-1], "v")
			}
		}
		slices.Sort(want)
		begun, done := make(chan func()), make(chan error, 1)
		go func() {
			done <- w.stream(everything(), func(r *pb.RangeResponse) error {
				if len(got) == 0 {
					thaw := w.Gates[1].Freeze(nil)
					w.overtake(0)
					begun <- thaw
				}
				for _, kv := range r.Kvs {
					got = append(got, string(kv.Key))
				}
				return nil
			})
		}()
		before, thaw := w.Feeds.Now(), <-begun
		<-before.Done()
		_, err := w.Feeds.Wait(t.Context())
		require.NoError(t, err)
		synctest.Wait()
		require.Empty(t, done, "it waits for the member")
		thaw()
		require.NoError(t, <-done)
		require.Equal(t, want, got)
	})
}
