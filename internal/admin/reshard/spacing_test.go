package reshard_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// The slow process needs longer to follow a change than the mover needs for a whole move.
func TestASlowProcessServesBetweenAnyTwoPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		mover, slow := f.open(), f.openVia(link(200*time.Millisecond, 0))
		var served [8]atomic.Int64 // writes, by version
		stop := repeat(t, 100*time.Millisecond, func(ctx context.Context) error {
			_, err := slow.Put(ctx, "k", "v")
			served[slow.process.Now().Record().Version()].Add(1)
			return err
		})
		time.Sleep(time.Second) // It registers.
		require.NoError(t, mover.reshard(layout("birch")))
		require.NoError(t, mover.reshard(layout("cedar")))
		t.Logf("longest write %v", stop())
		for version := 2; version < 7; version++ {
			require.GreaterOrEqual(t, served[version].Load(), int64(2), "writes in version %d", version)
		}
	})
}

func TestAProcessThatNeverFollowsOnlyDelaysAMove(t *testing.T) {
	for name, c := range map[string]struct{ lives, delay time.Duration }{
		"dead":  {registry.TTL, registry.TTL},
		"stuck": {time.Hour, 30 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFleet(t, layout("ash"))
				mover := f.open()
				coordinator := mover.dial(f.coordinator)
				const key = clock.Prefix + "process/other"
				_, err := coordinator.Put(t.Context(), key, `{"version": 2}`) // It permits the switch.
				require.NoError(t, err)
				defer time.AfterFunc(c.lives, func() { _, _ = coordinator.Delete(t.Context(), key) }).Stop()
				began := time.Now()
				require.NoError(t, mover.reshard(layout("birch")))
				require.InDelta(t, c.delay.Seconds(), time.Since(began).Seconds(), 2)
			})
		})
	}
}

// kube-apiserver shows warnings as errors.
func TestHealthyMovesLogNoWarning(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash", "birch"))
		for _, name := range []string{"ash", "birch", "cedar", "dogwood"} {
			f.etcd(name).Quota.Store(2 << 30) // A healthy etcd reports its quota.
		}
		core, warnings := observer.New(zap.WarnLevel)
		var stops []func() time.Duration
		for range 3 {
			n, err := f.tryOpen(network(t), func(cfg *metaetcd.Config) { cfg.Logger = zap.New(core) })
			require.NoError(t, err)
			stops = append(stops, repeat(t, 0, n.putSegment(8, 1, 1)), repeat(t, 0, func(ctx context.Context) error {
				lease, err := n.Grant(ctx, 60)
				if err != nil {
					return err
				}
				defer f.coordinator.Expire(int64(lease.ID))
				_, err = n.Put(ctx, "leased", "v", clientv3.WithLease(lease.ID))
				return err
			}))
		}
		mover := f.open()
		for _, name := range []string{"cedar", "dogwood"} {
			require.NoError(t, mover.reshard(layout("ash", name)))
		}
		for _, stop := range stops {
			stop()
		}
		require.Empty(t, warnings.All())
	})
}
