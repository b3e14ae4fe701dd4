package engine_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// Only the marks show that the last writes are settled, so a failed scan must skip none.
func TestAFailedScanOfMarksIsRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFullCluster(t)
		c.putTogether()
		for _, m := range c.Members {
			m.SetFull(true)
		}
		c.writer.Process.Close()
		var failed atomic.Bool
		gate, healed := &fakemeta.Gate{}, time.Now().Add(time.Second)
		manifests, _ := format.ManifestRange()
		gate.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			isScan := !etcdfake.Writes(req) && mentions(req, string(manifests)) && !mentions(req, format.KeyClock)
			if isScan && time.Now().Before(healed) {
				failed.Store(true)
				return nil, rpctypes.ErrGRPCPermissionDenied
			}
			return do()
		})
		c.requireValues(c.OpenWithGate(gate), "together", "together", "together")
		require.True(t, failed.Load())
	})
}
