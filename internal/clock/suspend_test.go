package clock_test

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// The expected records are those that release 0.4 writes and reads, so either release can
// finish the other's freeze.
func TestASuspensionStoresWhatEveryReleaseReads(t *testing.T) {
	const ended = clock.Prefix + "clock/ended"
	for name, c := range map[string]struct {
		vacant, intact bool
		intent, want   string
		epoch          int64
	}{
		"a move":                       {intact: true, want: "1", epoch: format.ReshardedEpochs + 3},
		"a member":                     {intact: true, intent: "{}", want: "1\n{}", epoch: format.ReshardedEpochs + 3},
		"the coordinator":              {vacant: true, epoch: format.ReshardedEpochs + 5},
		"a member and the coordinator": {vacant: true, intent: "{}", want: "0\n{}", epoch: format.ReshardedEpochs + 5},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w, ctx := newClockHarness(t, 2), testContext(t)
				w.open(nil).Close()
				if c.vacant {
					w.coordinator = etcdfake.New(coordinatorID)
				}
				s := &clock.Suspension{Coordinator: w.coordinator.Client(nil), ClusterID: clusterID, Intent: []byte(c.intent)}
				before, err := clock.ReadCoordinatorState(ctx, s.Coordinator)
				require.NoError(t, err)
				require.Equal(t, c.epoch, before.FreezeEpoch(1))
				if c.intact {
					s.IntactEpoch = c.epoch
				}
				require.NoError(t, s.Begin(ctx, &before))
				require.Equal(t, c.want, string(w.coordinator.Get(ended)))
				if c.vacant {
					require.NoError(t, clock.CheckVacant(ctx, s.Coordinator, clusterID, c.intent != ""))
				}
				second := &clock.Suspension{Coordinator: s.Coordinator, ClusterID: clusterID}
				require.ErrorIs(t, second.Begin(ctx, &before), clock.ErrOvertaken)

				// The freezer dies before it raises a member. Leases that have ended must not be restored.
				cfg, restored := w.config(nil), false
				cfg.Restore = func(context.Context, []*pb.Compare) error {
					restored = true
					return nil
				}
				w.openConfig(cfg)
				require.Equal(t, !c.intact, restored)
				require.Nil(t, w.coordinator.Get(ended))
			})
		})
	}
}
