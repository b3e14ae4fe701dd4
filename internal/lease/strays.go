package lease

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// While keys are moving, a copy of a key brings its entry along. Such an entry
// counts only once its member owns the key.

// moving reports whether any member may have entries of strays.
func (l *Lessor) moving() bool {
	return slices.ContainsFunc(l.cfg.Members, func(m *member.Member) bool { return m.Strays != nil })
}

// ownEntries returns the entries whose keys are not strays.
func (l *Lessor) ownEntries(i int, entries []*mvccpb.KeyValue) []*mvccpb.KeyValue {
	strays := l.cfg.Members[i].Strays
	if strays == nil {
		return entries
	}
	return slices.DeleteFunc(slices.Clone(entries), func(e *mvccpb.KeyValue) bool {
		return strays.Is(format.AttachedTo(e.Key))
	})
}

// checkDetached returns errMoved if a key is attached to the lease on any member.
func (l *Lessor) checkDetached(ctx context.Context, id int64) error {
	return l.forAvailable(ctx, nil, func(ctx context.Context, i int) error {
		keys, _, err := l.attached(ctx, i, id, nil, nil)
		if err == nil && len(keys) > 0 {
			err = errMoved
		}
		return err
	})
}

// unfrozen returns a guard that fails once the topology may have changed. The
// lease's keys may then be on members that this Lessor does not know.
func (l *Lessor) unfrozen() *pb.Compare {
	epoch, _ := l.cfg.Clock.EpochGuard()
	return request.Unfrozen(epoch)
}

// Complete makes the members' records of a lease agree. If the lease is live, it puts
// the missing records. If the lease has ended, it reaps what is left.
func (l *Lessor) Complete(ctx context.Context, id int64) error {
	_, err := l.Dead(ctx, []int64{id}, l.allMembers)
	return err
}
