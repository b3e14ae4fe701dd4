package compact_test

import (
	"context"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// overwriteOnEachMember creates history and returns the last revision.
func overwriteOnEachMember(w fakemeta.World) (last int64) {
	for i := range 4 * len(w.Gates) {
		last = w.Put(w.Key(i%len(w.Gates), 0), "v")
	}
	return last
}

// discardsHistory reports whether a request is a compaction, and not the check of the permission.
func discardsHistory(req proto.Message) bool {
	compaction, _ := req.(*pb.CompactionRequest)
	return compaction.GetRevision() > 0
}

func compactWithinAMinute(t *testing.T, e *engine.Engine, rev int64) error {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	_, err := e.Compact(ctx, &pb.CompactionRequest{Revision: rev})
	return err
}

func TestRepeatedCompactFinishesAnInterruptedOne(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		last := overwriteOnEachMember(w)
		for i, m := range w.Cluster.Members {
			m.SetFull(true)
			w.Gates[i].Freeze(discardsHistory)
		}
		require.Error(t, compactWithinAMinute(t, w.Engine, last))
		for i, m := range w.Cluster.Members {
			require.LessOrEqual(t, m.Compacted(), int64(0))
			w.Gates[i].Set(nil)
		}
		w.Coordinator.SetFull(true)

		require.ErrorIs(t, compactWithinAMinute(t, w.Engine, last), rpctypes.ErrGRPCCompacted)
		for _, m := range w.Cluster.Members {
			require.Positive(t, m.Compacted())
		}
		require.Positive(t, w.Coordinator.Compacted())
	})
}

// The process that compacted while the home member was full has exited. The repeat
// comes before or after the home member has space again.
func TestRepeatedCompactRaisesTheHomeMembersRecord(t *testing.T) {
	for _, stillFull := range []bool{false, true} {
		fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
			last, home, other := overwriteOnEachMember(w), w.Cluster.Members[0], w.Open()
			home.SetFull(true)
			require.NoError(t, compactWithinAMinute(t, w.Engine, last))
			w.Close()
			synctest.Wait()

			home.SetFull(stillFull)
			require.ErrorIs(t, compactWithinAMinute(t, other, last), rpctypes.ErrGRPCCompacted)
			time.Sleep(2 * time.Second) // If it is still full, the attempts in the background fail.
			home.SetFull(false)
			time.Sleep(time.Second)
			require.Equal(t, format.Number(last), home.Get(format.KeyCompacted))
		})
	}
}

// The home member rejects the record once, as it does while a move freezes it.
func TestCompactThatMeetsAFreezeTriesAgain(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		last, frozen := overwriteOnEachMember(w), false
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if txn, _ := req.(*pb.TxnRequest); len(txn.GetCompare()) == 2 && string(txn.Compare[0].Key) == format.KeyCompacted {
				w.Gates[0].Set(nil)
				txn.Compare[1] = request.EpochBelow(0)
				frozen = true
			}
			return do()
		})
		require.NoError(t, compactWithinAMinute(t, w.Engine, last))
		require.True(t, frozen)
		require.Equal(t, format.Number(last), w.Cluster.Members[0].Get(format.KeyCompacted))
		for _, m := range w.Cluster.Members {
			require.Positive(t, m.Compacted())
		}
	})
}

func TestRepeatedCompactDoesNotWaitForUnavailableClusters(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		last := overwriteOnEachMember(w)
		require.NoError(t, compactWithinAMinute(t, w.Engine, last))
		repeat := func() time.Duration {
			start := time.Now()
			require.ErrorIs(t, compactWithinAMinute(t, w.Engine, last), rpctypes.ErrGRPCCompacted)
			return time.Since(start)
		}
		defer w.Gates[0].Freeze(nil)()
		w.Engine.Members[0].MarkDown()
		require.Less(t, repeat(), 500*time.Millisecond, "the home member is known to be down")
		defer w.Gates[1].Freeze(nil)()
		defer w.Cluster.Clock.Freeze(nil)()
		require.Less(t, repeat(), 2*time.Second, "other clusters hang")
	})
}

// A member rejects a read as compacted, and no member has the record.
func TestReadPausesWhileACompactionIsUnrecorded(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		attempts := 0
		err := w.Reads.Serve(ctx, func(*feed.Feed) error {
			if attempts++; attempts > 500 {
				return nil
			}
			return rpctypes.ErrGRPCCompacted
		})
		require.ErrorIs(t, err, context.DeadlineExceeded, "%d attempts", attempts)
	})
}

func TestCompactedBoundCoversEveryAvailableMember(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		last, members := overwriteOnEachMember(w), w.Engine.Members
		require.NoError(t, members[1].RaiseCompacted(t.Context(), last))
		requireBound := func(want int64, within time.Duration) {
			t.Helper()
			start := time.Now()
			got, err := member.CompactedBound(t.Context(), members[0], members)
			require.NoError(t, err)
			require.Equal(t, want, got)
			require.LessOrEqual(t, time.Since(start), within)
		}
		requireBound(last, 0)
		defer w.Gates[2].Freeze(nil)()
		requireBound(last, time.Second)
		members[2].MarkDown()
		requireBound(last, 0)
		w.Cluster.Members[0].SetFull(true)
		requireBound(math.MaxInt64, 0)
	})
}
