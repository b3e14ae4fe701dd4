package compact

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// record stores the compacted revision on the home member, and leaves out the members
// that turn out to be unreachable. It returns ErrCompacted if the record is already at
// or above the plan's revision.
//
// If the home member is full or left out, every other member stores the revision,
// because processes follow the highest record of all members. One copy would not do: its
// member may fail just as the home member returns. If no member has space, other
// processes learn of the compaction only when a member rejects their reads.
func (c *Compactor) record(ctx context.Context, p *plan) error {
	if answered, err := c.recordOn(ctx, p, c.Home.Index); answered {
		return err
	}
	answered, errs := make([]bool, len(c.Members)), make([]error, len(c.Members))
	_ = syncutil.FanOutAll(len(c.Members), func(i int) error {
		if i != c.Home.Index {
			answered[i], errs[i] = c.recordOn(ctx, p, i)
		}
		return nil
	})
	err := p.noneRemains()
	if first := slices.Index(answered, true); first >= 0 {
		err = errs[first] // One member must decide between two concurrent calls.
	}
	if err == nil || errors.Is(err, rpctypes.ErrGRPCCompacted) {
		c.owedToHome.Raise(p.rev)
	}
	return err
}

// recordOn raises one member's record. answered is false if the member is full or left out.
func (c *Compactor) recordOn(ctx context.Context, p *plan, i int) (answered bool, err error) {
	m := c.Members[i]
	err = c.step(ctx, p, m, func(ctx context.Context) error { return m.RaiseCompacted(ctx, p.rev) })
	return p.leftOut[i] == nil && !wire.IsFull(err), err
}

// recordWait limits how long a compaction waits for recordClosed.
const recordWait = 500 * time.Millisecond

// recordClosed stores the closed revision on the coordinator. A compaction discards
// the marks, and a process that starts while a member is full needs one or the other.
// A coordinator that is full or unavailable does not fail the compaction.
func (c *Compactor) recordClosed(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, recordWait)
	defer cancel()
	if err := c.Clock.RecordClosed(ctx, c.Feeds.Closed()); err != nil {
		c.Logger.Debug("failed to record the closed revision of a compaction", zap.Error(err))
	}
}
