package read_test

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// writes matches requests that contain value.
func writes(value string) func(proto.Message) bool {
	return func(req proto.Message) bool {
		return strings.Contains(req.(interface{ String() string }).String(), value)
	}
}

func fastGets(key string) func(proto.Message) bool {
	return func(req proto.Message) bool {
		txn, ok := req.(*pb.TxnRequest)
		if !ok || len(txn.Success) < 3 || string(txn.Success[0].GetRequestRange().GetKey()) != format.KeyFence {
			return false
		}
		return string(txn.Success[2].GetRequestRange().GetKey()) == key
	}
}

// once returns a gate function that runs two callbacks around the first request
// that choose matches.
func once(choose func(proto.Message) bool, before, after func()) func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
	met := false
	return func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if met || !choose(req) {
			return do()
		}
		met = true
		before()
		defer after()
		return do()
	}
}

func nothing() {}

// A get waits for writes in flight to its own key, but not to other keys.
func TestFastGetWaitsOnlyForItsKey(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		thaw := w.Gates[0].Freeze(writes("slow"))
		slow := w.startPut(w.Key(0, 1), "slow")
		rev := w.Put(w.Key(1, 0), "fast")
		for key, want := range map[string]string{w.Key(0, 0): "held", w.Key(1, 0): "fast"} {
			got := <-w.startRange(get(key))
			require.Equal(t, []string{want}, got.values(t))
			require.Equal(t, rev, got.Header.Revision)
		}
		own := w.startRange(get(w.Key(0, 1)))
		require.Empty(t, own)
		thaw()
		slow()
		require.Equal(t, []string{"slow"}, (<-own).values(t))
	})
}

// A fast get reads the slot clock only if the key is not known to exist. It
// does not wait in either case.
func TestFastGetSkipsSlotOfExistingKey(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		thaw := w.Gates[0].Freeze(writes("slow"))
		slow := w.startPut(w.Key(0, 1), "slow")
		w.Put(w.Key(1, 0), "there")
		for key, want := range map[string]format.KeyKind{w.Key(1, 0): format.KindUser, w.Key(1, 1): format.KindSlot} {
			var last []byte
			w.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if fastGets(key)(req) {
					reads := req.(*pb.TxnRequest).Success
					last = reads[len(reads)-1].GetRequestRange().Key
				}
				return do()
			})
			asked := w.startRange(get(key))
			require.Len(t, asked, 1)
			require.Equal(t, want == format.KindUser, len((<-asked).values(t)) == 1)
			require.NotNil(t, last)
			require.Equal(t, want, format.KindOf(last))
		}
		thaw()
		slow()
	})
}

// A get never returns a revision that no member has recorded, which could be
// allocated again after a crash. It proves the hold only once.
func TestFastGetReturnsCommittedRevision(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		var fenceReads atomic.Int32
		proof := func(req proto.Message) {
			if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) == format.KeyFence {
				fenceReads.Add(1)
			}
		}
		thaw := w.Gates[0].Freeze(func(req proto.Message) bool {
			proof(req)
			return writes("slow")(req)
		})
		w.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			proof(req)
			return do()
		})
		slow := w.startPut(w.Key(0, 1), "slow")
		rev := (<-w.startRange(get(w.Key(1, 0)))).Header.Revision
		f := w.Feeds.Now()
		require.Less(t, f.Log.Highest(), rev)
		require.Equal(t, rev, f.Log.Position(1).Fence, "the key's member has recorded it")
		require.Equal(t, int32(1), fenceReads.Load(), "only the fencer's")
		thaw()
		require.Equal(t, slow(), rev)
	})
}

// Writes that other processes sent before this one acquired the clock may still
// commit.
func TestFastGetWaitsForOtherProcesses(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key, gate := w.Key(1, 0), &fakemeta.Gate{}
		other := w.OpenWithGate(gate)
		thaw := gate.Freeze(writes("others"))
		committed := make(chan error, 1)
		go func() {
			_, err := other.Writes.Do(t.Context(), kvtest.PutTxn(key, "others"))
			committed <- err
		}()
		synctest.Wait()
		raise := w.Gates[1].Freeze(func(req proto.Message) bool { // the fence would reject the write
			txn, ok := req.(*pb.TxnRequest)
			put := txn.GetSuccess()
			return ok && len(put) == 1 && string(put[0].GetRequestPut().GetKey()) == format.KeyFence && len(put[0].GetRequestPut().Value) == len(format.Pair(1, 1))
		})
		w.acquireClock()
		asked := w.startRange(get(key))
		require.Empty(t, asked)
		thaw()
		raise()
		require.NoError(t, <-committed)
		require.Equal(t, []string{"others"}, (<-asked).values(t))
	})
}

// A get must see a transaction that is decided on another member but not yet
// applied on the key's, and one that is about to be decided on the key's
// member.
func TestFastGetSeesCrossMemberTxns(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		first, second := w.Key(0, 1), w.Key(1, 1)
		w.Put(second, "known") // a get may skip the slot of a cached key
		txn := func(value string) <-chan int64 {
			done := make(chan int64, 1)
			go func() {
				resp, err := w.Writes.Do(t.Context(), kvtest.Txn(kvtest.Put(first, value), kvtest.Put(second, value)))
				require.NoError(t, err)
				done <- resp.Header.Revision
			}()
			return done
		}
		for member, key := range []string{first, second} {
			w.acquireClock()
			value := "of " + key
			thaw := w.Gates[member].Freeze(writes(value))
			done := txn(value)
			time.Sleep(time.Millisecond)
			w.Put(w.Key(1-member, 2), "later") // so that the transaction's stamp is not the last
			asked := w.startRange(get(key))
			require.Empty(t, asked)
			thaw()
			require.GreaterOrEqual(t, (<-asked).Header.Revision, <-done)
			require.Equal(t, []string{value}, (<-w.startRange(get(key))).values(t))
		}
	})
}

// A get must see a range delete that is decided but not yet applied.
func TestFastGetSeesRangeDeletes(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(1, 0)
		w.Put(key, "there")
		w.acquireClock()
		thaw := w.Gates[1].Freeze(func(req proto.Message) bool {
			txn, ok := req.(*pb.TxnRequest)
			return ok && slices.ContainsFunc(txn.Success, func(op *pb.RequestOp) bool { return op.GetRequestDeleteRange() != nil })
		})
		all := everything()
		resp, err := w.Writes.Do(t.Context(), kvtest.Txn(request.Delete(&pb.DeleteRangeRequest{Key: all.Key, RangeEnd: all.RangeEnd})))
		require.NoError(t, err)
		asked := w.startRange(get(key))
		require.Empty(t, asked)
		thaw()
		got := <-asked
		require.Empty(t, got.values(t))
		require.GreaterOrEqual(t, got.Header.Revision, resp.Header.Revision)
	})
}

// A response contains no write above its header revision.
func TestFastGetIsConsistentWithItsRevision(t *testing.T) {
	key := func(w *world) string { return w.Key(1, 0) }
	for name, tt := range map[string]struct {
		write func(key string) *pb.RequestOp
		want  []string
	}{
		"put":    {func(key string) *pb.RequestOp { return kvtest.Put(key, "newer") }, []string{"newer"}},
		"delete": {func(key string) *pb.RequestOp { return request.Delete(&pb.DeleteRangeRequest{Key: []byte(key)}) }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, w *world) {
				w.acquireClock()
				w.Put(key(w), "there")
				thaw := w.Gates[0].Freeze(writes("slow"))
				slow := w.startPut(w.Key(0, 1), "slow")
				w.Put(w.Key(1, 1), "shown")
				written := int64(0)
				w.Gates[1].Set(once(fastGets(key(w)), func() {
					resp, err := w.Writes.Do(t.Context(), kvtest.Txn(tt.write(key(w))))
					require.NoError(t, err)
					written = resp.Header.Revision
				}, nothing))
				asked := w.startRange(get(key(w)))
				require.NotZero(t, written)
				require.Empty(t, asked)
				thaw()
				slow()
				got := <-asked
				require.Equal(t, tt.want, got.values(t))
				require.GreaterOrEqual(t, got.Header.Revision, written)
			})
		})
	}
}

// Another process revokes the hold during the read and allocates the same
// stamps again.
func TestFastGetDuringRevocation(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key, other := w.Key(1, 0), w.Open()
		w.Put(key, "older")
		w.acquireClock()
		thaw := w.Gates[0].Freeze(writes("slow"))
		slow := w.startPut(w.Key(0, 1), "slow")
		newer := int64(0)
		w.Gates[1].Set(once(fastGets(key), nothing, func() { newer = w.revokeHold(other, key) }))
		got := <-w.startRange(get(key))
		require.NotZero(t, newer)
		if got.Header.Revision >= newer {
			require.Equal(t, []string{"newer"}, got.values(t))
		}
		thaw()
		slow()
	})
}

// A get covers writes acknowledged before it, even if no stream has shown yet
// that the hold was revoked.
func TestFastGetAfterRevocation(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		other := w.Open()
		w.acquireClock()
		thaw := w.Gates[0].Freeze(writes("slow"))
		slow := w.startPut(w.Key(0, 1), "slow")
		w.Put(w.Key(1, 1), "shown")
		for _, m := range w.Cluster.Members {
			m.ShowUntil(m.Revision())
		}
		newer := w.revokeHold(other, w.Key(1, 2))
		asked := w.startRange(get(w.Key(1, 0)))
		for _, m := range w.Cluster.Members {
			m.ShowUntil(0)
		}
		require.GreaterOrEqual(t, (<-asked).Header.Revision, newer)
		thaw()
		slow()
	})
}

// revokeHold has another process revoke this one's hold and write key.
func (w *world) revokeHold(other *engine.Engine, key string) (rev int64) {
	w.t.Helper()
	w.Coordinator.Wipe()
	resp, err := other.Writes.Do(w.t.Context(), kvtest.PutTxn(key, "newer"))
	require.NoError(w.t, err)
	return resp.Header.Revision
}
