package compact_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// grow gives each member revisions without stamps, as leases do.
func grow(t *testing.T, w fakemeta.World) {
	for _, m := range w.Cluster.Members {
		for range 1100 {
			_, err := m.Client(nil).Txn(t.Context(), request.Only(translate.PutManifest()))
			require.NoError(t, err)
		}
	}
}

func requireShortHistories(t *testing.T, w fakemeta.World) {
	t.Helper()
	for i, m := range w.Cluster.Members {
		require.Less(t, m.Revision()-m.Compacted(), int64(20), "member %d", i)
	}
}

func currentRevision(t *testing.T, w fakemeta.World) int64 {
	return fakemeta.Get(t, w.Engine, w.Key(0, 0)).Header.Revision
}

func TestCompactByAgeWhileTheRevisionStandsStill(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		const period = 2 * time.Second
		last := overwriteOnEachMember(w)
		w.Process.AutoCompact().ByAge(period)
		time.Sleep(period / 20)
		w.Open().Process.AutoCompact().ByAge(period)
		time.Sleep(3 * period)
		require.Equal(t, last, currentRevision(t, w), "an idle store keeps its revision")

		grow(t, w)
		time.Sleep(period - time.Millisecond)
		require.NoError(t, readAt(t, w.Engine, last), "it was current less than a period ago")
		for range 2 {
			grow(t, w)
			time.Sleep(2 * period)
			requireShortHistories(t, w)
			require.Equal(t, last+1, currentRevision(t, w))
			e := w.Open()
			require.NoError(t, readAt(t, e, last+1))
			events, err := replayed(t, e, last+1)
			require.NoError(t, err, "a watcher that has seen the last write resumes")
			require.Zero(t, events)
		}
	})
}

func TestStandstillTakesNoRevisionWhileAMemberIsFull(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		last := overwriteOnEachMember(w)
		w.Process.AutoCompact().ByAge(time.Second)
		time.Sleep(time.Second + time.Millisecond)
		grow(t, w)
		w.Cluster.Members[1].SetFull(true)
		time.Sleep(3 * time.Second)
		require.Equal(t, last, currentRevision(t, w))
		w.Cluster.Members[1].SetFull(false)
		time.Sleep(3 * time.Second)
		requireShortHistories(t, w)
	})
}

func TestCompactByCountWhileTheRevisionStandsStill(t *testing.T) {
	tier.Set(t, tier.CI)
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		const interval = 5*time.Minute + time.Second
		last := overwriteOnEachMember(w)
		auto := w.Process.AutoCompact()
		core, warnings := observer.New(zap.WarnLevel)
		auto.Logger = zap.New(core)
		auto.ByCount(3)
		useSpace(w, 40)
		time.Sleep(interval)
		grow(t, w)
		time.Sleep(interval)
		require.Zero(t, warnings.Len(), "the members have space")

		useSpace(w, 60)
		time.Sleep(2 * interval)
		require.NotZero(t, warnings.FilterMessageSnippet("retention by time").Len())
		require.Equal(t, last, currentRevision(t, w))
		require.NoError(t, readAt(t, w.Engine, last-3))
	})
}
