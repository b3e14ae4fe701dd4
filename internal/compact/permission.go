package compact

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// permissionTTL is how long the members' permission to compact is taken for granted.
// Asking costs a commit, which would slow a caller that compacts in a loop by a third.
const permissionTTL = time.Minute

// denialWait is how long checkPermission waits for a denial. etcd denies a user before it
// commits anything, so a member whose disks have stalled need not delay the others for longer.
const denialWait = time.Second

// checkPermission fails if a member does not let this process's etcd user compact. Such a
// user can still write the record, and a process with the role root would then carry out a
// compaction that was refused.
func (c *Compactor) checkPermission(ctx context.Context, p *plan) error {
	if last := c.permitted.Load(); last != nil && time.Since(*last) < permissionTTL {
		return nil
	}
	var unanswered atomic.Bool
	err := c.planEach(ctx, p, func(ctx context.Context, m *member.Member) error {
		asking, cancel := context.WithTimeout(ctx, denialWait)
		defer cancel()
		// etcd checks the user first, and then finds that the revision is compacted already.
		_, err := wire.RetryTransient(asking, func(ctx context.Context) (*pb.CompactionResponse, error) {
			return m.KV.Compact(ctx, &pb.CompactionRequest{Revision: -1})
		})
		if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) || ctx.Err() != nil {
			return wire.WithMember(m.Name, err)
		}
		if asking.Err() != nil {
			unanswered.Store(true)
		}
		return nil // Any other error of one member must not keep the others from freeing space.
	})
	if err == nil && !unanswered.Load() {
		c.permitted.Store(new(time.Now()))
	}
	return err
}
