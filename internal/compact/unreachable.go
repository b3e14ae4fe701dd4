package compact

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A compaction leaves out a member that is damaged, because a repair needs its history,
// and a member that is unreachable. It must not wait for that member even after it has
// compacted the others: kube-apiserver's call has no deadline, and its next compaction
// begins only when the call has returned. Leaving out a member is always safe, because
// catchup.go compacts it later.

// stepTimeout is how long a compaction waits for one step on a member that is not known
// to be down. An etcd whose disks have stalled keeps its leader and its watch streams.
const stepTimeout = 3 * wire.CommitTimeout

// unreachableError means that a member has been down for wire.NoLeaderAfter, or has not
// finished a step within stepTimeout. No caller of Compact gets it.
type unreachableError struct{ member string }

func (e unreachableError) Error() string { return "metaetcd: member " + e.member + " is unreachable" }

func isUnreachable(err error) bool { return errors.As(err, new(unreachableError)) }

// isOutOfService reports whether err says that a member is unreachable or damaged.
func isOutOfService(err error) bool { return isUnreachable(err) || errors.As(err, new(*damage.Error)) }

// whileReachable runs a step that needs a member, and ends it once the member is unreachable.
func whileReachable(ctx context.Context, m *member.Member, step func(context.Context) error) error {
	if m.NoLeader() {
		return unreachableError{m.Name}
	}
	// Not a deadline: the member would get it too, and might report it first.
	within, cancel := context.WithCancel(ctx)
	began := time.Now()
	var polling sync.WaitGroup
	defer polling.Wait()
	defer cancel()
	polling.Go(func() {
		for syncutil.Pause(within, pollInterval) == nil {
			if m.NoLeader() || time.Since(began) >= stepTimeout {
				cancel()
			}
		}
	})
	err := step(within)
	if err != nil && within.Err() != nil && ctx.Err() == nil {
		return unreachableError{m.Name}
	}
	return err
}

// step runs a step of a compaction for a member, unless the plan leaves the member out.
// If the member is damaged or unreachable, step leaves it out and returns nil.
func (c *Compactor) step(ctx context.Context, p *plan, m *member.Member, step func(context.Context) error) error {
	if p.leftOut[m.Index] == nil {
		p.leftOut[m.Index] = c.Guards[m.Index].Err()
	}
	if p.leftOut[m.Index] != nil {
		return nil //nolint:nilerr // the other members are compacted all the same
	}
	err := whileReachable(ctx, m, step)
	if isUnreachable(err) {
		p.leftOut[m.Index] = cmp.Or(c.Guards[m.Index].Err(), err)
		return nil
	}
	return err
}

// planEach runs a step of planning for all members at once.
func (c *Compactor) planEach(ctx context.Context, p *plan, step func(context.Context, *member.Member) error) error {
	err := syncutil.FanOut(ctx, len(c.Members), func(ctx context.Context, i int) error {
		return c.step(ctx, p, c.Members[i], func(ctx context.Context) error { return step(ctx, c.Members[i]) })
	})
	return cmp.Or(err, p.noneRemains())
}

// noneRemains returns an error if all members are left out: an unreachableError, unless
// all are damaged.
func (p *plan) noneRemains() error {
	if slices.Contains(p.leftOut, nil) {
		return nil
	}
	return p.leftOut[max(slices.IndexFunc(p.leftOut, isUnreachable), 0)]
}
