package reshard

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// compactBytes is how much a mover writes to a joining member between two
// compactions, unless the first is still running.
const compactBytes = 1 << 20

// compactor discards the history of a joining member, which grows with every key
// that is copied again. No process compacts a member before it is in the layout,
// and none reads its revisions from before that.
//
// A compaction has no guard, and may arrive after the switch. So the compactor
// uses only revisions of the writer's commits, which all precede the switch.
type compactor struct {
	due     chan int64 // receives a revision while no compaction is running
	written int        // since the last compaction began
}

// newCompactor starts a compactor that runs until s stops.
func newCompactor(s *syncutil.Stopper, m *Member, logger *zap.Logger) *compactor {
	c := &compactor{due: make(chan int64)}
	s.Spawn(func() {
		for outage := new(syncutil.Outage); ; {
			select {
			case rev := <-c.due:
				if err := m.compact(s.Context(), rev); err == nil {
					outage.End()
				} else if !s.Stopped() && outage.Begin() {
					logger.Warn("failed to compact a joining member; it may fill up",
						zap.String("member", m.Name), zap.Error(err))
				}
			case <-s.Context().Done():
				return
			}
		}
	})
	return c
}

// wrote notes that the writer has committed so many bytes at a revision.
func (c *compactor) wrote(bytes int, rev int64) {
	if c.written += bytes; c.written < compactBytes {
		return
	}
	select {
	case c.due <- rev:
		c.written = 0
	default:
	}
}

// compact returns once the member has freed its history below a revision.
//
// A compaction takes longer the more keys the member has, and a timeout does not stop
// it. So compact asks again for the same revision, which only waits for the first
// attempt. A later revision would queue another pass over all keys.
func (m *Member) compact(ctx context.Context, rev int64) error {
	err := bulk.Persist.Do(ctx, func(ctx context.Context) error {
		_, err := m.KV.Compact(ctx, &pb.CompactionRequest{Revision: rev, Physical: true})
		return err
	})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return err
}
