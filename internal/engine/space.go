package engine

import "context"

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
