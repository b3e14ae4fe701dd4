package authstore_test

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// home is the member on which changes commit.
const home = 0

func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func swap(t *testing.T, s *authstore.Store, old int64, value string) bool {
	t.Helper()
	ok, err := s.Swap(within(t, time.Minute), old, []byte(value))
	require.NoError(t, err)
	return ok
}

// requireLoads also demands that no member's outage delays the load much.
func requireLoads(t *testing.T, s *authstore.Store, generation int64, value string) {
	t.Helper()
	got, stored, err := s.Load(within(t, time.Second), 0)
	require.NoError(t, err)
	require.Equal(t, generation, got)
	require.Equal(t, value, string(stored))
}

// states returns what each member has.
func states(c *fakemeta.Cluster) (all []string) {
	for _, m := range c.Members {
		all = append(all, string(m.Get(format.KeyAuthState)))
	}
	return all
}

// raises reports whether a request stores a state, as opposed to a probe.
func raises(req proto.Message) bool {
	txn, _ := req.(*pb.TxnRequest)
	return slices.ContainsFunc(txn.GetSuccess(), func(op *pb.RequestOp) bool {
		return slices.ContainsFunc(op.GetRequestTxn().GetFailure(), func(op *pb.RequestOp) bool {
			return string(op.GetRequestPut().GetKey()) == format.KeyAuth
		})
	})
}

type do = func() (proto.Message, error)

// onFirstRaise lets f handle the first request that stores a state.
func onFirstRaise(g *fakemeta.Gate, f func(do do) (proto.Message, error)) {
	var seen atomic.Bool
	g.Set(func(_ context.Context, req proto.Message, do do) (proto.Message, error) {
		if raises(req) && !seen.Swap(true) {
			return f(do)
		}
		return do()
	})
}

func TestSwapAndLoad(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		s, other := w.Process.NewAuthStore(), w.Open().Process.NewAuthStore()
		requireLoads(t, s, 0, "")
		rev := w.Put("key", "")
		require.True(t, swap(t, s, 0, "one"))
		require.Equal(t, []string{"one", "one", "one"}, states(w.Cluster))
		require.False(t, swap(t, other, 0, "other"))
		requireLoads(t, other, 1, "one")
		generation, value, err := other.Load(t.Context(), 1)
		require.NoError(t, err)
		require.EqualValues(t, 1, generation)
		require.Nil(t, value)

		_, err = s.Swap(t.Context(), 1, make([]byte, authstore.MaxBytes+1))
		require.ErrorIs(t, err, authstore.ErrTooLarge)
		_, err = s.Swap(t.Context(), 2, nil)
		require.ErrorContains(t, err, "lost data")
		require.True(t, swap(t, other, 1, strings.Repeat("x", authstore.MaxBytes)))
		require.Equal(t, rev+1, w.Put("key", ""), "a change takes no revision, and is no foreign write")

		w.Coordinator.Wipe()
		require.True(t, swap(t, s, 2, "three"))
		requireLoads(t, w.Open().Process.NewAuthStore(), 3, "three")
		require.True(t, swap(t, s, 3, "four"))
		requireLoads(t, other, 4, "four")

		w.Close()
		_, _, err = s.Load(t.Context(), 0)
		require.ErrorIs(t, err, syncutil.ErrClosed)
		_, err = s.Swap(t.Context(), 4, nil)
		require.ErrorIs(t, err, syncutil.ErrClosed)
	})
}

func TestLoadNeedsAnyOneMember(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		require.True(t, swap(t, w.Process.NewAuthStore(), 0, "one"))
		w.Coordinator.SetDown(true)
		for left := range w.Cluster.Members {
			s, hung, down := w.Process.NewAuthStore(), w.Gates[(left+1)%3], w.Cluster.Members[(left+2)%3]
			thaw := hung.Freeze(nil)
			down.SetDown(true)
			_, value, err := s.Load(within(t, 3*time.Second), 0)
			require.NoError(t, err)
			require.Equal(t, "one", string(value))
			began := time.Now()
			requireLoads(t, s, 1, "one")
			require.Less(t, time.Since(began), 50*time.Millisecond, "it stays with the member that has responded")

			w.Cluster.Members[left].SetDown(true)
			_, _, err = s.Load(within(t, 12*time.Second), 1)
			require.ErrorIs(t, err, context.DeadlineExceeded, "it must not answer from memory")
			thaw()
			down.SetDown(false)
			w.Cluster.Members[left].SetDown(false)
			time.Sleep(10 * time.Second)
		}
	})
}

func TestLoadsAvoidASlowMember(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		w.Gates[0].Set(func(ctx context.Context, _ proto.Message, do do) (proto.Message, error) {
			_ = syncutil.Pause(ctx, 40*time.Millisecond)
			return do()
		})
		s, began := w.Process.NewAuthStore(), time.Now()
		for range 10 {
			requireLoads(t, s, 0, "")
		}
		require.Equal(t, syncutil.MinStraggle, time.Since(began))
	})
}

func TestLostRecordsAreNotAnEmptyState(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		require.True(t, swap(t, w.Process.NewAuthStore(), 0, "one"))
		// Only reads see the loss, or the process would stop for its streams' sake.
		lose := func(member int) {
			wiped := etcdfake.New(uint64(member + 1)).Client(nil)
			w.Gates[member].Set(func(ctx context.Context, req proto.Message, do do) (proto.Message, error) {
				if txn, ok := req.(*pb.TxnRequest); ok {
					return wiped.Txn(ctx, txn)
				}
				return do()
			})
		}
		lose(0)
		requireLoads(t, w.Process.NewAuthStore(), 1, "one")
		lose(1)
		_, _, err := w.Process.NewAuthStore().Load(within(t, time.Second), 0)
		require.ErrorContains(t, err, "has lost its data")
	})
}

func TestLoadsShareReadsButNoEarlierOne(t *testing.T) {
	fakemeta.Run(t, 1, func(t *testing.T, w fakemeta.World) {
		s, writer := w.Process.NewAuthStore(), w.OpenWithGate(&fakemeta.Gate{}).Process.NewAuthStore()
		var reads atomic.Int64
		w.Gates[0].Set(func(_ context.Context, _ proto.Message, do do) (proto.Message, error) {
			reads.Add(1)
			defer time.Sleep(10 * time.Millisecond)
			return do()
		})
		var loads sync.WaitGroup
		for range 2 { // Their reads are still in flight when the change is acknowledged.
			loads.Go(func() { _, _, _ = s.Load(t.Context(), 0) })
		}
		synctest.Wait()
		require.True(t, swap(t, writer, 0, "one"))
		for range 200 {
			loads.Go(func() {
				generation, _, err := s.Load(t.Context(), 0)
				assert.NoError(t, err)
				assert.EqualValues(t, 1, generation)
			})
		}
		loads.Wait()
		require.Less(t, reads.Load(), int64(10))
	})
}

func TestSwapChangesNothingUnlessAllMembersTakeIt(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		s := w.Process.NewAuthStore()
		require.True(t, swap(t, s, 0, "one"))
		fails := func(want error) {
			t.Helper()
			_, err := s.Swap(within(t, 12*time.Second), 1, []byte(strings.Repeat("secret", 200)))
			require.ErrorIs(t, err, want)
			require.ErrorContains(t, err, "member m2")
			require.NotContains(t, err.Error(), "secret")
			require.Equal(t, []string{"one", "one", "one"}, states(w.Cluster))
		}
		w.Cluster.Members[2].SetDown(true)
		fails(context.DeadlineExceeded)
		w.Cluster.Members[2].SetDown(false)
		w.Gates[2].Set(func(_ context.Context, req proto.Message, do do) (proto.Message, error) {
			if proto.Size(req) > 1000 {
				return nil, rpctypes.ErrGRPCRequestTooLarge
			}
			return do()
		})
		fails(rpctypes.ErrGRPCRequestTooLarge)
		require.True(t, swap(t, s, 1, "two"))
	})
}

func TestLostCommit(t *testing.T) {
	for name, c := range map[string]struct {
		applied      bool
		otherChanges int64 // changes by another process before the error arrives
		ok           bool
		err          error
		state        string
	}{
		"request":                         {ok: true, state: "mine"},
		"response":                        {applied: true, ok: true, state: "mine"},
		"request, then another change":    {otherChanges: 1, state: "other"},
		"request, then two other changes": {otherChanges: 2, err: authstore.ErrUnknownOutcome, state: "other"},
		"response, then another change":   {applied: true, otherChanges: 1, err: authstore.ErrUnknownOutcome, state: "other"},
	} {
		t.Run(name, func(t *testing.T) {
			fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
				otherWriter := w.Process.NewAuthStore()
				var late do
				onFirstRaise(w.Gates[home], func(do do) (proto.Message, error) {
					var old int64
					if late = do; c.applied {
						_, _ = do()
						old++
					}
					for i := range c.otherChanges {
						ok, err := otherWriter.Swap(t.Context(), old+i, []byte("other"))
						assert.True(t, ok, err)
					}
					return nil, etcdfake.ErrLost
				})
				ok, err := w.Process.NewAuthStore().Swap(within(t, time.Minute), 0, []byte("mine"))
				require.ErrorIs(t, err, c.err)
				require.Equal(t, c.ok, ok)
				_, _ = late()
				require.Equal(t, []string{c.state, c.state}, states(w.Cluster))
			})
		})
	}
}

func TestInterruptedChangeIsCompleted(t *testing.T) {
	for name, complete := range map[string]func(t *testing.T, s *authstore.Store){
		"by Settle":        func(t *testing.T, s *authstore.Store) { require.NoError(t, s.Settle(t.Context())) },
		"by a failed Swap": func(t *testing.T, s *authstore.Store) { require.False(t, swap(t, s, 0, "stale")) },
		"by its process":   nil,
	} {
		t.Run(name, func(t *testing.T) {
			fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
				writer := w.Open()
				thaw := w.Gates[1].Freeze(raises)
				_, err := writer.Process.NewAuthStore().Swap(within(t, time.Minute), 0, []byte("one"))
				require.ErrorIs(t, err, context.DeadlineExceeded)
				require.ErrorIs(t, w.Process.NewAuthStore().Settle(within(t, time.Minute)), context.DeadlineExceeded)
				require.Equal(t, []string{"one", ""}, states(w.Cluster))
				if complete == nil {
					w.Gates[1].Set(nil)
					time.Sleep(10 * time.Second)
				} else {
					writer.Process.Close()
					synctest.Wait()
					thaw()
					complete(t, w.Process.NewAuthStore())
				}
				require.Equal(t, []string{"one", "one"}, states(w.Cluster))
			})
		})
	}
}

// Each process appends its tokens to the value. A token is there exactly once if
// its Swap succeeded, and never if it returned false.
func TestConcurrentWritersOnALossyNetwork(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		stores := []*authstore.Store{w.Process.NewAuthStore(), w.Open().Process.NewAuthStore(), w.Open().Process.NewAuthStore()}
		for _, g := range w.Gates {
			g.Set(etcdfake.Faults{MaxDelay: 5 * time.Millisecond, LoseRequest: 0.03, LoseReply: 0.03}.Interceptor(t))
		}
		ctx := within(t, 10*time.Minute)
		var writing sync.WaitGroup
		outcomes := make([]map[string]bool, len(stores))
		for i, s := range stores {
			outcomes[i] = map[string]bool{}
			writing.Go(func() {
				for n := range 20 {
					token := "<" + strconv.Itoa(100*i+n) + ">"
					old, value, err := s.Load(ctx, 0)
					assert.NoError(t, err)
					ok, err := s.Swap(ctx, old, slices.Concat(value, []byte(token)))
					if errors.Is(err, authstore.ErrUnknownOutcome) || !assert.NoError(t, err) {
						continue
					}
					outcomes[i][token] = ok
					for _, state := range states(w.Cluster) {
						assert.Equal(t, ok, strings.Contains(state, token))
					}
				}
			})
		}
		writing.Wait()
		require.NoError(t, stores[0].Settle(ctx))
		generation, value, err := stores[0].Load(ctx, 0)
		require.NoError(t, err)
		require.EqualValues(t, strings.Count(string(value), "<"), generation)
		require.Greater(t, generation, int64(10))
		for _, outcome := range outcomes {
			for token, ok := range outcome {
				require.Equal(t, ok, strings.Count(string(value), token) == 1, token)
			}
		}
	})
}
