package compact_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// readAt reads all keys at a past revision.
func readAt(t *testing.T, e *engine.Engine, rev int64) error {
	t.Helper()
	_, err := e.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Revision: rev})
	return err
}

// One process writes every second. Others compact: they write nothing, start at
// different times, and one of them restarts.
func TestCompactByAgeKeepsThePeriodAndLittleMore(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		const period = 10 // seconds
		w.Open().Process.AutoCompact().ByAge(period * time.Second)
		var restarting *engine.Engine
		var revs []int64 // by second
		for now := range 6 * period {
			if now%17 == 3 {
				if restarting != nil {
					restarting.Process.Close()
				}
				restarting = w.Open()
				restarting.Process.AutoCompact().ByAge(period * time.Second)
			}
			revs = append(revs, w.Put(w.Key(now%2, 0), "v"))
			require.NoError(t, readAt(t, w.Engine, revs[max(now-period, 0)]), "second %d", now)
			if old := now - 2*period - 4; old >= 0 {
				require.ErrorIs(t, readAt(t, w.Engine, revs[old]), rpctypes.ErrGRPCCompacted, "second %d", now)
			}
			time.Sleep(time.Second)
		}
	})
}

// A new process cannot know how old the history is that it finds.
func TestCompactByAgeWaitsOnePeriodAfterTheStart(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		last := overwriteOnEachMember(w)
		e := w.Open()
		e.Process.AutoCompact().ByAge(time.Minute)
		time.Sleep(time.Minute - time.Millisecond)
		require.NoError(t, readAt(t, e, last-1))
		time.Sleep(time.Second)
		require.ErrorIs(t, readAt(t, e, last-1), rpctypes.ErrGRPCCompacted)
		require.NoError(t, readAt(t, e, last))
	})
}

func TestCompactByCountBesideAnotherCompactor(t *testing.T) {
	tier.Set(t, tier.CI)
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		const keep = 3
		w.Open().Process.AutoCompact().ByCount(keep)
		w.Open().Process.AutoCompact().ByCount(1 << 40) // more than there are
		afterNextRun := func(oldest int64) {
			t.Helper()
			time.Sleep(5*time.Minute + time.Second)
			synctest.Wait()
			require.NoError(t, readAt(t, w.Engine, oldest))
			require.ErrorIs(t, readAt(t, w.Engine, oldest-1), rpctypes.ErrGRPCCompacted)
		}
		afterNextRun(overwriteOnEachMember(w) - keep)

		last := overwriteOnEachMember(w)
		require.NoError(t, compactWithinAMinute(t, w.Engine, last))
		afterNextRun(last)
		afterNextRun(overwriteOnEachMember(w) - keep)
	})
}

func TestAutoCompactionResumesAfterAnOutage(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		last := overwriteOnEachMember(w)
		w.Process.AutoCompact().ByAge(time.Second)
		thaw := w.Gates[0].Freeze(nil)
		time.Sleep(70 * time.Second) // longer than one attempt
		thaw()
		time.Sleep(10 * time.Second)
		require.ErrorIs(t, readAt(t, w.Engine, last-1), rpctypes.ErrGRPCCompacted)
	})
}
