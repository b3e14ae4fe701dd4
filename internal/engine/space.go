package engine

import (
	"context"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// newReserve measures a member's space until stopper stops. It returns nil if no reserve
// is set.
func (p *Process) newReserve(conn *directory.Conn, stopper *syncutil.Stopper) *member.Reserve {
	if p.cfg.SpaceReserve == 0 {
		return nil
	}
	return member.NewReserve(member.ReserveConfig{
		Percent: p.cfg.SpaceReserve,
		Survey:  conn.Survey,
		Leases:  conn.Lease(),
		Stopper: stopper,
		Timeout: p.timeout,
		Logger:  p.logger.With(zap.String("member", conn.Name)),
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
