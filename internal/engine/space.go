package engine

import (
	"context"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
)

// newReserve starts to measure a member's space. It returns nil if no reserve is set.
func (e *Engine) newReserve(conn *directory.Conn) *member.Reserve {
	if e.Process.cfg.SpaceReserve == 0 {
		return nil
	}
	return member.NewReserve(member.ReserveConfig{
		Percent: e.Process.cfg.SpaceReserve,
		Survey:  conn.Survey,
		Leases:  conn.Lease(),
		Stopper: e.Stopper,
		Timeout: e.Process.timeout,
		Logger:  e.Process.logger.With(zap.String("member", conn.Name)),
	})
}

// allFull reports whether every member has just refused a write.
func (e *Engine) allFull() bool {
	for _, m := range e.Members {
		if !m.RefusesWrites() {
			return false
		}
	}
	return true
}

// recordAbandoned stores stamps on the coordinator that a full member has refused.
func (e *Engine) recordAbandoned(ctx context.Context, epoch int64, stamps []int64) error {
	var fenced int64
	if f := e.Feeds.Now(); f != nil {
		fenced = f.Log.LowestFence()
	}
	return e.Clock.RecordAbandoned(ctx, epoch, stamps, fenced)
}
