package reshard

import (
	"context"
	"errors"
	"fmt"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxFailedFreezes is how many freezes of one commit may fail. Each has paused
// all writes. At most maxOverruns of them may do so for clock.FreezeTimeout.
const maxFailedFreezes, maxOverruns = 10, 3

// step is one change of the topology.
type step struct {
	next func(format.TopologyRecord) format.TopologyRecord
	// prepare runs before each freeze, and frozen within it, once no key changes
	// any more. A rehearsal calls frozen with the epoch 0. Both may be nil.
	prepare func(ctx context.Context) error
	frozen  func(ctx context.Context, epoch int64) error
	// spareTrips is how many round trips more than its own must fit into a freeze.
	spareTrips int
}

// commit puts the next version of the topology in force, or finds that another
// process has. It returns clock.ErrSuperseded in both cases.
func (m *Mover) commit(ctx context.Context, v *View, s step) error {
	next := s.next(v.TopologyRecord)
	members, err := m.connect(ctx, v, append(v.Layout().Names(), next.Layout().Names()...))
	if err != nil {
		return err
	}
	c := freeze.Change{
		Topology:    v.TopologyRecord,
		Coordinator: v.Coordinator,
		Logger:      m.Logger,
		MaxTxnOps:   v.MaxTxnOps,
		Frozen:      s.frozen,
		Next:        func(_ int64, b format.Boundary) (format.TopologyRecord, error) { return v.Advance(next, b), nil },
	}
	for _, name := range leaving(next.Layout(), v.Layout()) {
		c.Joining = append(c.Joining, clock.Member{Name: name, KV: members[name].KV})
	}
	for failed, overruns, retry := 0, 0, (syncutil.Backoff{}); ; {
		if s.prepare != nil {
			if err := s.prepare(ctx); err != nil {
				return err
			}
		}
		c.Members = v.Clock.PrepareFreeze(ctx)
		for i, member := range c.Members { // Unlike the clock's clients, the mover's refuse a member with foreign writes.
			c.Members[i].KV = members[member.Name].KV
		}
		if err := rehearse(ctx, v, s, members); err != nil {
			return err
		}
		c.InUse = v.Clock.Epoch()
		r, err := freeze.Commit(ctx, c)
		if r.Frozen {
			m.OnFreeze(r.Paused)
		}
		switch {
		case err == nil:
			notifyLeaving(ctx, v, r.Next, members)
		case ctx.Err() != nil, !freeze.Interrupted(err) && !errors.Is(err, errLeasesDiffer):
			return err
		case r.Frozen:
			if r.Paused >= clock.FreezeTimeout {
				overruns++
			}
			if overruns == maxOverruns {
				return fmt.Errorf("%w: %d attempts have each paused all writes for %v: %w",
					ErrTooSlow, overruns, clock.FreezeTimeout, err)
			}
			if failed++; failed == maxFailedFreezes {
				return fmt.Errorf("metaetcd: %d attempts to change the topology have failed, and the move is left as it is: %w", failed, err)
			}
			m.Logger.Warn("failed to change the topology; trying again", zap.Error(err))
		}
		// Rebuilding the clock shows whether the commit has happened.
		if _, err := v.Clock.Sync(ctx); err != nil {
			return err
		}
		// The processes serve for as long as the failed attempt has paused them.
		if syncutil.Pause(ctx, r.Paused) != nil || !retry.Wait(ctx) {
			return ctx.Err()
		}
	}
}

// notifyLeaving gives the members that leave the new topology, so that they can
// name their successors to a process that knows no other. It may fail: such a
// process also asks the coordinator and the home member.
func notifyLeaving(ctx context.Context, v *View, next format.TopologyRecord, members map[string]*Member) {
	var left []topology.Member
	for _, name := range leaving(v.Layout(), next.Layout()) {
		left = append(left, members[name].Member)
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), clock.FreezeTimeout) // ctx ends with the version
	defer cancel()
	_ = topology.Install(ctx, left, next)
}
