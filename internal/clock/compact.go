package clock

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
)

// maybeCompact compacts the coordinator in the background every CompactEvery revisions,
// since nothing needs the clock's history. Every process does so. If another process has
// compacted further already, the request fails with ErrCompacted, which is harmless.
func (c *Clock) maybeCompact(rev int64) {
	if !c.compactionDue(rev) {
		return
	}
	c.stopper.Spawn(func() {
		ctx, cancel := context.WithTimeout(c.stopper.Context(), rpcTimeout)
		defer cancel()
		_, err := c.cfg.Coordinator.Compact(ctx, &pb.CompactionRequest{Revision: rev})
		// Ignore ErrCompacted, which only means that another process has compacted the coordinator
		// first.
		if err != nil && !c.stopper.Stopped() && !errors.Is(err, rpctypes.ErrGRPCCompacted) {
			c.log.Warn("failed to compact the coordinator", zap.Int64("revision", rev), zap.Error(err))
		}
	})
}

func (c *Clock) compactionDue(rev int64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.compacted == 0 || rev < c.compacted:
		// This is the coordinator's first response, or the coordinator was wiped. Start counting
		// revisions from here.
		c.compacted = rev
		return false
	case rev < c.compacted+c.cfg.CompactEvery:
		return false
	}
	c.compacted = rev
	return true
}
