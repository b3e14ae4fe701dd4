package read_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// acquireClock writes until the process holds the clock.
func (w *world) acquireClock() {
	w.t.Helper()
	for range 1000 {
		w.Put(w.Key(0, 0), "held")
		if _, held := w.Engine.Clock.Counted(); held {
			synctest.Wait() // until the stream delivers the last put
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
	require.Fail(w.t, "the process did not acquire the clock")
}

// No read contacts the coordinator. A get's only request also proves the hold.
// A list needs one extra request.
func TestReadsWhileTheClockIsHeld(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.Put(w.Key(1, 0), "other")
		w.acquireClock()
		var reads, proofs atomic.Int32
		count := func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && !r.Serializable {
				proofs.Add(1)
			}
			reads.Add(1)
			return do()
		}
		for _, g := range []*fakemeta.Gate{w.Cluster.Clock, w.Gates[0], w.Gates[1]} {
			g.Set(count)
		}
		page := everything()
		page.Revision = w.Put(w.Key(0, 0), "held")
		synctest.Wait()
		for _, tt := range []struct {
			req   *pb.RangeRequest
			reads int32
			want  []string
		}{{get(w.Key(0, 0)), 1, []string{"held"}}, {everything(), 3, []string{"held", "other"}}, {page, 3, []string{"held", "other"}}} {
			reads.Store(0)
			proofs.Store(0)
			require.ElementsMatch(t, tt.want, (<-w.startRange(tt.req)).values(t))
			require.Equal(t, tt.reads, reads.Load())
			require.EqualValues(t, 1, proofs.Load())
		}
	})
}

// Another process revokes the hold and writes. This process's streams show that
// only while the list waits for its proof, or later.
func TestListAfterRevokedHold(t *testing.T) {
	for _, lag := range []time.Duration{5 * time.Millisecond, time.Second} {
		t.Run(lag.String(), func(t *testing.T) {
			run(t, func(t *testing.T, w *world) { testListAfterRevokedHold(t, w, lag) })
		})
	}
}

func testListAfterRevokedHold(t *testing.T, w *world, lag time.Duration) {
	w.Put(w.Key(1, 0), "other")
	w.acquireClock()
	page := everything()
	page.Revision = w.Put(w.Key(0, 0), "held")
	other := w.Open()
	for _, m := range w.Cluster.Members {
		m.ShowUntil(m.Revision())
	}
	w.Coordinator.Wipe()
	resp, err := other.Writes.Do(t.Context(), kvtest.PutTxn(w.Key(1, 0), "newer"))
	require.NoError(t, err)
	_, held := w.Engine.Clock.Counted()
	require.True(t, held, "the process noticed the revocation too early")
	present, past := w.startRange(everything()), w.startRange(page)
	time.Sleep(lag)
	require.Empty(t, present)
	require.Empty(t, past)
	for _, m := range w.Cluster.Members {
		m.ShowUntil(0)
	}
	require.ElementsMatch(t, []string{"held", "newer"}, (<-present).values(t))
	got := <-past
	require.ElementsMatch(t, []string{"held", "other"}, got.values(t))
	require.GreaterOrEqual(t, got.Header.Revision, resp.Header.Revision)
}

// Stamps that the holder allocated but never committed lie above the next
// epoch's clock. They must not be returned or fenced in that epoch, however
// slow the coordinator is.
func TestListIgnoresStampsOfRevokedHold(t *testing.T) {
	for _, slow := range []time.Duration{0, 60 * time.Millisecond, 120 * time.Millisecond, 300 * time.Millisecond} {
		t.Run(slow.String(), func(t *testing.T) {
			run(t, func(t *testing.T, w *world) {
				w.acquireClock()
				_, _, err := w.Engine.Clock.Take(t.Context(), 50) // never committed
				require.NoError(t, err)
				other := w.Open()
				w.Coordinator.Wipe()
				resp, err := other.Writes.Do(t.Context(), kvtest.PutTxn(w.Key(1, 0), "newer"))
				require.NoError(t, err)
				w.Cluster.Clock.Set(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if err := syncutil.Pause(ctx, slow); err != nil {
						// a hedged request may outlive the test
						return nil, err
					}
					return do()
				})
				began := time.Now()
				got := <-w.startRange(everything())
				require.Less(t, time.Since(began), 5*time.Second)
				require.ElementsMatch(t, []string{"held", "newer"}, got.values(t))
				require.Equal(t, resp.Header.Revision, got.Header.Revision)
				resp, err = other.Writes.Do(t.Context(), kvtest.PutTxn(w.Key(1, 0), "next"))
				require.NoError(t, err)
				require.Equal(t, got.Header.Revision+1, resp.Header.Revision)
			})
		})
	}
}

// A list is not read again because of a write that arrives while the held clock
// is being proved.
func TestAListWhoseProofIsLateIsReadOnce(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		var lists, proofs atomic.Int32
		for _, g := range w.Gates {
			g.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				switch r, ok := req.(*pb.RangeRequest); {
				case ok && string(r.Key) == "k":
					lists.Add(1)
				case ok && string(r.Key) == format.KeyFence && proofs.Add(1) == 1:
					time.Sleep(syncutil.MinStraggle / 2) // Any later, another member would prove it.
					w.Put(w.Key(0, 0), "later")
				}
				return do()
			})
		}
		require.Equal(t, []string{"held"}, (<-w.startRange(everything())).values(t))
		require.EqualValues(t, 2, lists.Load())
		require.EqualValues(t, 1, proofs.Load())
	})
}

// A slow list is neither cancelled nor repeated.
func TestSlowListIsNotRetried(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		for _, g := range w.Gates {
			g.Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if r, ok := req.(*pb.RangeRequest); !ok || string(r.Key) != "k" {
					return do()
				}
				select {
				case <-time.After(1500 * time.Millisecond):
					return do()
				case <-ctx.Done():
					return nil, ctx.Err()
				}
			})
		}
		began := time.Now()
		require.Equal(t, []string{"held"}, (<-w.startRange(everything())).values(t))
		require.Equal(t, 1500*time.Millisecond, time.Since(began))
	})
}

// A member without a leader can return its part of a list but cannot prove the
// held clock. Another member proves it, and later lists ask that member first.
func TestListWithLeaderlessMember(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		var asked atomic.Int32
		w.Gates[0].Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && !r.Serializable {
				asked.Add(1)
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return do()
		})
		for range 3 {
			require.Equal(t, []string{"held"}, (<-w.startRange(everything())).values(t))
		}
		require.EqualValues(t, 1, asked.Load())
	})
}

// An etcd that has been replaced stays in the holder's epoch for good. It must not
// vouch for reads of the other members, which have moved on.
func TestHoldIsProvedOnAMemberThatTheReadUses(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		key := w.Key(1, 0)
		var proofs [2]atomic.Int32
		for i := range proofs {
			w.Gates[i].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) == format.KeyFence {
					proofs[i].Add(1)
				}
				return do()
			})
		}
		list := &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(key + "z")}
		require.Empty(t, (<-w.startRange(list)).Kvs)
		require.Positive(t, proofs[1].Load())

		// The holder's stream does not show that member 1 leaves the epoch.
		held, survivor := w.Engine.Clock.Epoch(), w.Cluster.Members[1]
		survivor.ShowUntil(survivor.Revision())
		_, fence, err := format.ParsePair(survivor.Get(format.KeyFence))
		require.NoError(t, err)
		etcdfake.Seed(t, survivor, format.KeyFence, format.Pair(held+1, fence))
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		_, _ = w.Reads.Range(ctx, list) // It may wait for the stream.
		require.Greater(t, w.Engine.Clock.Epoch(), held)
		survivor.ShowUntil(0)
	})
}

// The member returns its current state, which may be newer than the response's
// revision.
func TestGetIsConsistentWithConcurrentWrite(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		key := w.Key(0, 0)
		reads := func(req proto.Message) bool {
			r, ok := req.(*pb.RangeRequest)
			return ok && string(r.Key) == key
		}
		for _, change := range []*pb.RequestOp{
			kvtest.Put(key, "later"),
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}}},
		} {
			var rev int64
			w.Gates[0].Set(once(reads, func() {
				resp, err := w.Writes.Do(t.Context(), kvtest.Txn(change))
				require.NoError(t, err)
				rev = resp.Header.Revision
			}, nothing))
			got := <-w.startRange(get(key))
			require.NotZero(t, rev)
			if put := change.GetRequestPut(); got.Header.Revision >= rev && put == nil {
				require.Empty(t, got.Kvs)
			} else if got.Header.Revision >= rev {
				require.Equal(t, []string{"later"}, got.values(t))
			} else {
				require.Len(t, got.Kvs, 1)
				require.Less(t, got.Kvs[0].ModRevision, rev)
			}
		}
	})
}

// To learn whether an absent key existed before a concurrent write, the get
// reads again at the revision that it has already proved.
func TestGetRereadsOnceAfterConcurrentWrite(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		var asked atomic.Int32
		w.Gates[0].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if asked.Add(1) == 1 {
				w.Put(w.Key(1, 0), "meanwhile")
			}
			return do()
		})
		require.Empty(t, (<-w.startRange(get(w.Key(0, 1)))).Kvs)
		require.EqualValues(t, 2, asked.Load())
	})
}

// While this process stalls, another one revokes its hold, allocates the same
// stamps and commits writes. This process's counter does not cover those
// writes, so a failed compare must not rely on it.
func TestLostResponseDoesNotProveTheHold(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		w.acquireClock()
		key, other, met := w.Key(0, 0), w.Open(), false
		write := func(value string) int64 {
			resp, err := other.Writes.Do(t.Context(), kvtest.PutTxn(key, value))
			require.NoError(t, err)
			return resp.Header.Revision
		}
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if txn, ok := req.(*pb.TxnRequest); !ok || met || !strings.Contains(txn.String(), "mine") {
				return do()
			}
			met = true
			n, held := w.Engine.Clock.Counted()
			require.True(t, held)
			w.Coordinator.Wipe()
			require.Equal(t, n.Now, write("older"))
			w.Cluster.Members[0].ShowUntil(w.Cluster.Members[0].Revision())
			write("newer")
			return nil, etcdfake.ErrLost
		})
		swap := &pb.TxnRequest{
			Compare: []*pb.Compare{request.ValueIs([]byte(key), []byte("held"))},
			Success: []*pb.RequestOp{kvtest.Put(key, "mine")},
			Failure: []*pb.RequestOp{request.Range(get(key))},
		}
		done := make(chan string, 1)
		go func() {
			resp, err := w.Writes.Do(t.Context(), swap)
			require.NoError(t, err)
			done <- string(resp.Responses[0].GetResponseRange().Kvs[0].Value)
		}()
		synctest.Wait()
		w.Cluster.Members[0].ShowUntil(0)
		require.Equal(t, "newer", <-done)
	})
}

// A header from the cache has the right version, even for an imported key.
func TestCachedHeaderIncludesVersionBase(t *testing.T) {
	key, cache := []byte("imported"), member.NewStateCache(10)
	cache.Learn(key, member.KeyState{MemberMod: 9, MemberCreate: 7, Stamp: 90, Create: 70, Version: 6, VersionBase: 4, Lease: 5})
	kv := &mvccpb.KeyValue{Key: key, ModRevision: 9, CreateRevision: 7, Version: 2}
	require.True(t, read.New(read.Config{Cache: cache}).FillHeaderFromCache(kv))
	require.Equal(t, &mvccpb.KeyValue{Key: key, ModRevision: 90, CreateRevision: 70, Version: 6, Lease: 5}, kv)
}
