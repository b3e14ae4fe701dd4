package reshard

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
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
	// advance, if set, derives the next version in place of next and Advance.
	advance func(format.Boundary) (format.TopologyRecord, error)
	// spareTrips is how many round trips more than its own must fit into a freeze.
	spareTrips int
}

// errInterrupted marks the failure of a freeze that a later one may avoid.
var errInterrupted = errors.New("the freeze was interrupted")

// commit puts the next version of the topology in force, or finds that another
// process has. It returns clock.ErrSuperseded in both cases.
func (m *Mover) commit(ctx context.Context, v *View, s step) error {
	next := s.next(v.TopologyRecord)
	members, err := m.connect(ctx, v, append(v.Layout().Names(), next.Layout().Names()...))
	if err != nil {
		return err
	}
	for failed, overruns, retry := 0, 0, (syncutil.Backoff{}); ; {
		if s.prepare != nil {
			if err := s.prepare(ctx); err != nil {
				return err
			}
		}
		if err := rehearse(ctx, v, s, members); err != nil {
			return err
		}
		began := time.Now()
		err := m.freezeAndCommit(ctx, v, s, next, members)
		switch {
		case err == nil:
		case errors.Is(err, errInterrupted):
			if time.Since(began) >= clock.FreezeTimeout {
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
		case !wire.IsTransient(err) && !errors.Is(err, clock.ErrOvertaken):
			return err
		}
		// Rebuilding the clock shows whether the commit has happened.
		if _, err := v.Clock.Sync(ctx); err != nil {
			return err
		}
		if !retry.Wait(ctx) {
			return ctx.Err()
		}
	}
}

// freezeAndCommit makes one attempt to commit next.
func (m *Mover) freezeAndCommit(
	ctx context.Context, v *View, s step, next format.TopologyRecord, members map[string]*Member,
) error {
	began := time.Now()
	freeze, err := v.Clock.Freeze(ctx)
	if err != nil {
		return err
	}
	// Other processes end the freeze by then, if they can.
	within, cancel := context.WithTimeout(ctx, 2*clock.FreezeTimeout)
	defer cancel()
	b, err := finishPeriod(within, v, freeze, s, members)
	switch {
	case err != nil:
	case s.advance != nil:
		next, err = s.advance(b)
	default:
		next = v.Advance(next, b)
	}
	if err == nil {
		err = putTopology(within, members[v.Home()], freeze.Epoch, next)
	}
	freeze.Thaw(ctx)
	m.OnFreeze(time.Since(began))
	switch {
	case err == nil:
		m.Logger.Info("changed the topology", zap.Int64("version", next.Version()),
			zap.String("stage", string(next.State().Stage)), zap.Strings("members", next.Layout().Names()))
		notifyLeaving(ctx, v, next, members)
	case ctx.Err() == nil && (wire.IsTransient(err) || errors.Is(err, clock.ErrOvertaken) ||
		errors.Is(err, errLeasesDiffer) || within.Err() != nil):
		err = fmt.Errorf("%w: %w", errInterrupted, err)
	}
	return err
}

// finishPeriod completes all work of the current period in a freeze, and returns
// the state in which it ends.
func finishPeriod(
	ctx context.Context, v *View, freeze *clock.Freeze, s step, members map[string]*Member,
) (b format.Boundary, err error) {
	// A decided transaction has its stamp on its primary, so this is final already.
	var last int64
	var reading errgroup.Group
	reading.Go(func() (err error) {
		last, err = freeze.Start(ctx)
		return err
	})
	defer func() { _ = reading.Wait() }()
	start := func() (int64, error) {
		err := reading.Wait()
		return last, err
	}
	if drained, err := v.Drain(ctx, freeze.Epoch, start); err != nil {
		return b, err
	} else if !drained {
		return b, clock.ErrOvertaken
	}
	if s.frozen != nil {
		if err := s.frozen(ctx, freeze.Epoch); err != nil {
			return b, err
		}
	}
	if b.Last, err = start(); err != nil {
		return b, err
	}
	var mu sync.Mutex
	all := slices.Collect(maps.Values(members))
	b.Revisions = map[string]int64{}
	err = syncutil.FanOut(ctx, len(all), func(ctx context.Context, i int) error {
		compacted, rev, err := all[i].compacted(ctx)
		mu.Lock()
		defer mu.Unlock()
		b.Revisions[all[i].Name], b.Compacted = rev, max(b.Compacted, compacted)
		return err
	})
	return b, err
}

// putTopology is the commit point.
func putTopology(ctx context.Context, home *Member, epoch int64, next format.TopologyRecord) error {
	next.Member = home.Name
	resp, err := home.KV.Txn(ctx, &pb.TxnRequest{
		Compare: request.InEpoch(epoch),
		Success: []*pb.RequestOp{request.Put(&pb.PutRequest{Key: []byte(format.KeyTopology), Value: next.Encode()})},
	})
	if err == nil && !resp.Succeeded {
		return clock.ErrOvertaken
	}
	return wire.WithMember(home.Name, err)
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
