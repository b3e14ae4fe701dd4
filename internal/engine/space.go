package engine

import (
	"context"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// reservePercent returns Config.SpaceReserve, the percentage of each member's quota that
// is kept free, or 0 if the reserve is turned off.
func (p *Process) reservePercent() int { return max(p.cfg.SpaceReserve, 0) }

// newReserve returns a Reserve that measures a member's free space until stopper stops. It
// returns nil if the reserve is turned off.
func (p *Process) newReserve(conn *directory.Conn, stopper *syncutil.Stopper) *member.Reserve {
	if p.reservePercent() == 0 {
		return nil
	}
	return member.NewReserve(member.ReserveConfig{
		Percent: p.reservePercent(),
		Survey:  conn.Survey,
		Leases:  conn.Lease(),
		Stopper: stopper,
		Timeout: p.timeout,
		Logger:  p.logger.With(zap.String("member", conn.Name)),
	})
}

// allFull reports whether every member has recently refused a write because of an alarm or its
// quota.
func (e *Engine) allFull() bool {
	for _, m := range e.Members {
		if !m.RefusesWrites() {
			return false
		}
	}
	return true
}

// recordAbandoned records on the coordinator that the writes with these stamps will never commit.
// Such a record normally goes into a member's manifest, but a full member has refused to store it.
func (e *Engine) recordAbandoned(ctx context.Context, epoch int64, stamps []int64) error {
	var fenced int64
	if f := e.Feeds.Now(); f != nil {
		fenced = f.Log.LowestFence()
	}
	return e.Clock.RecordAbandoned(ctx, epoch, stamps, fenced)
}
