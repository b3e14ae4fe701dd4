package repair_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/admin/repair"
	"github.com/metaetcd/metaetcd/internal/clock"
)

func TestARepairsFreezeTakesAFixedNumberOfRoundTrips(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		const trip = 50 * time.Millisecond
		w.damaged()
		var began, ended atomic.Int64
		w.coordinator.Watch(func(_ int64, events []*mvccpb.Event) {
			for _, e := range events {
				if string(e.Kv.Key) == clock.Prefix+"frozen" {
					began.CompareAndSwap(0, time.Now().UnixNano())
					ended.Store(time.Now().UnixNano())
				}
			}
		})
		far := func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			time.Sleep(trip)
			return do()
		}
		_, err := repair.Run(w.bounded(), w.config(far))
		require.NoError(t, err)
		trips := (ended.Load() - began.Load()) / int64(trip)
		t.Logf("%d round trips", trips)
		require.Positive(t, trips)
		require.LessOrEqual(t, trips, int64(6))
	})
}
