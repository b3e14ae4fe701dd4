package write_test

import (
	"bytes"
	"context"
	"fmt"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// world is two members and a process.
type world struct {
	fakemeta.World
	t *testing.T
}

func run(t *testing.T, test func(t *testing.T, w *world)) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) { test(t, &world{w, t}) })
}

func (w *world) get(key string) *mvccpb.KeyValue {
	w.t.Helper()
	resp := fakemeta.Get(w.t, w.Engine, key)
	if len(resp.Kvs) == 0 {
		return nil
	}
	return resp.Kvs[0]
}

// stamps returns the number of stamps that fn allocates.
func (w *world) stamps(fn func()) int64 {
	w.t.Helper()
	before, _, err := w.Engine.Clock.Read(w.t.Context())
	require.NoError(w.t, err)
	fn()
	after, _, err := w.Engine.Clock.Read(w.t.Context())
	require.NoError(w.t, err)
	return after - before
}

// A transaction that changes nothing takes no stamp, just as it would not
// advance etcd's revision.
func TestNoOpTakesNoStamp(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		rev := fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))
		failing := kvtest.PutTxn(key, "x")
		failing.Compare = []*pb.Compare{request.Absent([]byte(key), nil)}
		for name, r := range map[string]*pb.TxnRequest{
			"a delete of nothing":                kvtest.DeleteTxn(w.Key(0, 1), ""),
			"a range delete of nothing":          kvtest.DeleteTxn(w.Key(0, 1), w.Key(0, 1)+"\xff"),
			"a compare that fails":               failing,
			"nothing at all":                     {},
			"a delete of nothing on two members": {Success: []*pb.RequestOp{kvtest.DeleteTxn(w.Key(0, 1), "").Success[0], kvtest.DeleteTxn(w.Key(1, 1), "").Success[0]}},
		} {
			require.Zero(t, w.stamps(func() { require.Equal(t, rev, fakemeta.Do(t, w.Engine, r), name) }), name)
		}
		require.EqualValues(t, 1, w.stamps(func() { require.Equal(t, rev+1, fakemeta.Do(t, w.Engine, kvtest.DeleteTxn(key, ""))) }))
	})
}

// An unknown key is read once, concurrently with the allocation, and then
// cached.
func TestABlindPutReadsWhatItDoesNotKnow(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		var reads, writes atomic.Int32
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) == key {
				reads.Add(1)
			}
			if etcdfake.Writes(req) && mentions(req, key) {
				writes.Add(1)
			}
			return do()
		})
		for i := range int32(3) {
			fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))
			require.EqualValues(t, 1, reads.Load())
			require.Equal(t, i+1, writes.Load(), "no pin was rejected")
		}
		require.EqualValues(t, 3, w.get(key).Version)
	})
}

// A blind put depends only on state that other puts leave unchanged, so it
// commits at once without a read.
func TestBlindPutOverwritesOtherPuts(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		me, other := w.Open(), w.Open()
		key := w.Key(0, 0)
		see := func(e *engine.Engine) {
			_, err := e.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte(w.Key(0, 1))})
			require.NoError(t, err)
		}
		created := fakemeta.Do(t, me, kvtest.PutTxn(key, "v"))
		fakemeta.Do(t, other, kvtest.PutTxn(key, "o"))
		see(me) // the process has now seen the other's put
		var last int64
		require.Equal(t, 1, w.requests(key, func() { last = fakemeta.Do(t, me, kvtest.PutTxn(key, "w")) }))
		require.Equal(t, &mvccpb.KeyValue{Key: []byte(key), Value: []byte("w"), CreateRevision: created, ModRevision: last, Version: 3}, w.get(key))

		fakemeta.Do(t, other, kvtest.DeleteTxn(key, ""))
		again := fakemeta.Do(t, other, kvtest.PutTxn(key, "o"))
		see(me)
		fakemeta.Do(t, me, kvtest.PutTxn(key, "x"))
		require.Equal(t, again, w.get(key).CreateRevision, "it is another key now")
	})
}

// After many puts of new keys, a process assumes that the next unknown key is
// absent. A wrong guess loses no data.
func TestNewKeysAreNotRead(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		old := w.Key(0, 0)
		created := fakemeta.Do(t, w.Engine, kvtest.PutTxn(old, "v"))
		me := w.Open()
		next := 0
		putNew := func() int {
			next++
			key := fmt.Sprintf("%snew-%d", w.Key(0, 1), next)
			return w.requests(key, func() { fakemeta.Do(t, me, kvtest.PutTxn(key, "v")) })
		}
		learn := func(n int) {
			for range n {
				require.Equal(t, 2, putNew(), "a read, and a write")
			}
			require.Equal(t, 1, putNew())
		}
		learn(64)
		fakemeta.Do(t, me, kvtest.PutTxn(old, "w"))
		got := w.get(old)
		require.Equal(t, created, got.CreateRevision)
		require.EqualValues(t, 2, got.Version)
		learn(128) // it guessed wrong once
	})
}

// requests counts the requests to the first member that contain text while do
// runs.
func (w *world) requests(text string, do func()) (n int) {
	w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if mentions(req, text) {
			n++
		}
		return do()
	})
	defer w.Gates[0].Set(nil)
	do()
	return n
}

// mentions reports whether a request contains text.
func mentions(req proto.Message, text string) bool {
	b, err := proto.Marshal(req)
	return err == nil && bytes.Contains(b, []byte(text))
}

// locks reports whether a request takes a lock.
func locks(req proto.Message) bool {
	txn, _ := req.(*pb.TxnRequest)
	for _, op := range txn.GetSuccess() {
		if inner := op.GetRequestTxn(); inner != nil && locks(inner) {
			return true
		}
		if p := op.GetRequestPut(); p != nil && (format.KindOf(p.Key) == format.KindSlot || format.KindOf(p.Key) == format.KindLock) {
			if _, held, err := format.ParseHolder(p.Value); err == nil && held {
				return true
			}
		}
	}
	return false
}

// injectConflicts makes another process put key just before each of the next
// writes that contain "mine".
func (w *world) injectConflicts(other *engine.Engine, key string, times int) (locked *atomic.Bool) {
	locked = &atomic.Bool{}
	w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if locks(req) {
			locked.Store(true)
		} else if times > 0 && !locked.Load() && mentions(req, "mine") {
			times--
			if _, err := other.Writes.Do(context.Background(), kvtest.PutTxn(key, "theirs")); err != nil {
				return nil, err
			}
		}
		return do()
	})
	return locked
}

// After a conflict, a write is rebuilt on the state that it found, and commits
// after the other write.
func TestRejectedPinRebuildsTheWrite(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "first"))
		locked := w.injectConflicts(w.Open(), key, 1)
		rev := fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "mine"))
		kv := w.get(key)
		require.Equal(t, "mine", string(kv.Value))
		require.EqualValues(t, 3, kv.Version)
		require.Equal(t, rev, kv.ModRevision)
		require.False(t, locked.Load())
	})
}

// A write that keeps conflicting locks its keys and commits.
func TestRepeatedConflictsLeadToLocks(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "first"))
		locked := w.injectConflicts(w.Open(), key, 100)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "mine"))
		kv := w.get(key)
		require.Equal(t, "mine", string(kv.Value))
		require.Less(t, kv.Version, int64(10), "it does not try for long")
		require.True(t, locked.Load())
	})
}

// A put with a lease that was never granted or has ended attaches nothing and
// takes no stamp.
func TestMissingOrEndedLeases(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		rejected := func() {
			_, err := w.Writes.Do(t.Context(), kvtest.LeasedPutTxn(key, "v", 7))
			require.ErrorIs(t, err, rpctypes.ErrGRPCLeaseNotFound)
		}
		require.Zero(t, w.stamps(rejected))
		_, _, err := new(lease.Call).Grant(t.Context(), w.Leases, 7, 100)
		require.NoError(t, err)
		fakemeta.Do(t, w.Engine, kvtest.LeasedPutTxn(key, "v", 7))
		require.EqualValues(t, 7, w.get(key).Lease)
		_, err = new(lease.Call).Revoke(t.Context(), w.Leases, w.Reads, 7)
		require.NoError(t, err)
		require.Nil(t, w.get(key))
		require.Zero(t, w.stamps(rejected))
	})
}

// If members allow few operations per transaction, a lease's keys are deleted
// over several revisions. A key that was put again after it was listed
// survives.
func TestDeleteAttachedInChunks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakemeta.New(t, 2)
		c.MaxTxnOps = 20
		w := &world{fakemeta.World{Cluster: c, Engine: c.Open()}, t}
		var keys []lease.Attached
		for i := range 100 {
			key := fmt.Sprintf("%s%03d", w.Key(0, 0), i)
			keys = append(keys, lease.Attached{Key: []byte(key), Rev: fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))})
		}
		kept := string(keys[50].Key)
		before := fakemeta.Do(t, w.Engine, kvtest.PutTxn(kept, "again"))
		last, err := w.Writes.DeleteAttached(t.Context(), keys)
		require.NoError(t, err)
		counts := map[int64]bool{} // numbers of remaining keys
		for rev := before; rev <= last; rev++ {
			at, err := w.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Revision: rev})
			require.NoError(t, err)
			counts[at.Count] = true
		}
		require.Len(t, counts, 3, "two steps: %v", counts)
		left, err := w.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
		require.NoError(t, err)
		require.Len(t, left.Kvs, 1)
		require.Equal(t, kept, string(left.Kvs[0].Key))
		require.Equal(t, last, left.Header.Revision)
	})
}

// If a rejected attempt shows that the compare fails, the response uses a
// revision that covers the attempt's stamp, without reading the clock again.
func TestRejectedSwapRespondsAtItsStamp(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		rev := fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "first"))
		other := w.Open()
		var reads atomic.Int32
		met, theirs := false, int64(0)
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if !met && mentions(req, "mine") {
				met = true
				theirs = fakemeta.Do(t, other, kvtest.PutTxn(key, "theirs"))
				w.Cluster.Clock.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if _, txn := req.(*pb.TxnRequest); txn && !etcdfake.Writes(req) { // not the witnesses' ranges
						reads.Add(1)
					}
					return do()
				})
			}
			return do()
		})
		swap := kvtest.PutTxn(key, "mine")
		swap.Compare = []*pb.Compare{request.ModIs([]byte(key), rev)}
		swap.Failure = []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: []byte(key)})}
		resp, err := w.Writes.Do(t.Context(), swap)
		require.NoError(t, err)
		require.True(t, met)
		require.False(t, resp.Succeeded)
		require.GreaterOrEqual(t, resp.Header.Revision, theirs)
		require.Equal(t, "theirs", string(resp.Responses[0].GetResponseRange().Kvs[0].Value))
		require.Zero(t, reads.Load(), "the clock was read")
		_, _, err = w.Engine.Clock.Read(t.Context())
		require.NoError(t, err)
		require.Positive(t, reads.Load(), "the test misses reads of the clock")
		w.Cluster.Clock.Set(nil)
		require.Equal(t, "theirs", string(w.get(key).Value))
	})
}

// A transaction that compares several values rereads all of them when one has
// changed. No key is treated as absent because the last read omitted it.
func TestValuesAreReadTogether(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		a, b := w.Key(0, 0), w.Key(0, 1)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(a, "a"))
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(b, "b"))
		other := w.Open()
		var met atomic.Int32
		var guessed, inside atomic.Bool
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			theirs := func() {
				inside.Store(true)
				defer inside.Store(false)
				fakemeta.Do(t, other, kvtest.PutTxn(a, "theirs"))
			}
			switch {
			case inside.Load():
			case mentions(req, "guessed"):
				guessed.Store(true)
			case met.Load() == 0 && mentions(req, "mine"):
				met.Store(1)
				theirs()
			case met.Load() == 1 && etcdfake.Writes(req) && mentions(req, b):
				// marks the rejected stamp and reads the keys
				met.Store(2)
				resp, err := do()
				theirs()
				require.Equal(t, "theirs", string(w.get(a).Value), "by now, the process knows")
				return resp, err
			}
			return do()
		})
		swap := kvtest.PutTxn(a, "mine")
		swap.Compare = []*pb.Compare{request.ValueIs([]byte(b), []byte("b"))}
		swap.Failure = kvtest.PutTxn(b, "guessed").Success
		resp, err := w.Writes.Do(t.Context(), swap)
		require.NoError(t, err)
		require.True(t, resp.Succeeded)
		require.EqualValues(t, 2, met.Load())
		require.False(t, guessed.Load())
		require.Equal(t, "mine", string(w.get(a).Value))
	})
}

// While a revision cannot close, later range deletes leave no goroutine waiting
// for it.
func TestLeaseEntryCleanupDoesNotWaitLong(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(w.Key(1, 0), "v"))
		_, _, err := new(lease.Call).Grant(t.Context(), w.Leases, 7, 100)
		require.NoError(t, err)
		defer w.Gates[1].Freeze(nil)()
		unavailable, leave := context.WithCancel(t.Context())
		defer leave()
		go func() { _, _ = w.Writes.Do(unavailable, kvtest.PutTxn(w.Key(1, 0), "v")) }()
		synctest.Wait() // its stamp is in flight to an unavailable member
		fakemeta.Do(t, w.Engine, kvtest.DeleteTxn(key, key+"\xff"))
		synctest.Wait()
		stacks := make([]byte, 4<<20)
		require.Contains(t, string(stacks[:runtime.Stack(stacks, true)]), "sweepAfter")
		time.Sleep(time.Minute)
		require.NotContains(t, string(stacks[:runtime.Stack(stacks, true)]), "sweepAfter")
	})
}

// Without leases, a range delete does not read the keys that it removed.
func TestRangeDeletesReadNothingBack(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(0, 0)
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "v"))
		require.Equal(t, 2, w.requests(key, func() {
			fakemeta.Do(t, w.Engine, kvtest.DeleteTxn(key, key+"\xff"))
			synctest.Wait()
		}), "whether there is anything, and the delete")
	})
}

// A single writer has no guard that would catch a compare evaluated on an
// earlier put.
func TestPutsAreKnownBeforeTheStreamShowsThem(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key, m := w.Key(0, 0), w.Cluster.Members[0]
		for range 100 { // until the process is the single writer
			fakemeta.Do(t, w.Engine, kvtest.PutTxn(w.Key(0, 1), ""))
		}
		m.ShowUntil(m.Revision())
		swap := kvtest.PutTxn(key, "wrong")
		swap.Compare = []*pb.Compare{request.ModIs([]byte(key), fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "first")))}
		swap.Failure = kvtest.PutTxn(key, "right").Success
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "second"))
		fakemeta.Do(t, w.Engine, swap)
		m.ShowUntil(0)
		require.Equal(t, "right", string(w.get(key).Value))
	})
}
