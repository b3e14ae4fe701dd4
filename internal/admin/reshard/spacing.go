package reshard

import (
	"context"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxLag limits the wait for a live process that does not follow the topology, for
// example because it cannot dial a member.
const maxLag = 30 * time.Second

// awaitServing waits until every process has registered v's version, which it does
// after it has served for a while. A slow process would otherwise skip the version,
// and its requests would wait through two pauses. A dead process counts until its
// record expires.
//
// The switch has a stricter wait instead; see awaitProcesses.
func (m *Mover) awaitServing(ctx context.Context, v *View) error {
	began := time.Now()
	for poll := (syncutil.Backoff{}); ; {
		all, err := syncutil.Retry(ctx, bulk.Persist, func(ctx context.Context) ([]registry.Process, error) {
			return registry.List(ctx, v.Coordinator)
		})
		behind := slices.DeleteFunc(all, func(p registry.Process) bool { return p.Version >= v.Version() })
		if err != nil || len(behind) == 0 {
			return err
		}
		if time.Since(began) >= maxLag {
			m.Logger.Warn("processes have not followed the last change of the topology; continuing without them",
				zap.Stringers("processes", behind))
			return nil
		}
		if !poll.Wait(ctx) {
			return ctx.Err()
		}
	}
}
