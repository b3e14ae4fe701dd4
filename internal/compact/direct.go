package compact

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// ErrTopologyChanged means that PlanDirect was given a version that is no longer in force.
var ErrTopologyChanged = errors.New("metaetcd: the topology has just changed; try again")

// Direct is a compaction that needs only members. A new coordinator needs space on all
// of them, so without one no process can open that could free the space.
//
// It compacts at the highest revision that a member has recorded, for the reasons of
// planFromMembers, and is safe while processes are running. It also frees what that
// revision has deleted, so a watch must begin after it.
//
// It cannot record the closed revision in place of the marks that it discards, so a process
// that starts later may have to wait for a member that stays full. Call a process's
// Compact first if there is one.
type Direct struct {
	// Revision is 0 if all members are left out.
	Revision int64
	// LeftOut has the error of each member that does not respond or is damaged, by name.
	// Its history stays, because a repair may need it.
	LeftOut map[string]error

	stopper     *syncutil.Stopper
	coordinator pb.KVClient // may be nil
	members     []*directMember
}

type directMember struct {
	*member.Member
	conn    *directory.Conn
	records member.Records
	at      int64 // the member revision to compact at
}

// PlanDirect plans a compaction of the members of t's layout, and writes nothing. Each
// has timeout to respond. The coordinator is nil unless it responds. Call Close unless
// PlanDirect fails.
func PlanDirect(
	ctx context.Context, t format.TopologyRecord, coordinator *directory.Conn, members []*directory.Conn, timeout time.Duration,
) (*Direct, error) {
	d := &Direct{LeftOut: map[string]error{}, stopper: syncutil.NewStopper(ctx)}
	if coordinator != nil {
		d.coordinator = coordinator.PlainKV()
	}
	for i, conn := range members {
		d.members = append(d.members, &directMember{conn: conn, Member: member.New(member.Config{
			Index:      i,
			Name:       conn.Name,
			KV:         conn.PlainKV(),
			Watches:    conn.Watches,
			Cut:        t.State().Cuts[conn.Name],
			Stopper:    d.stopper,
			Timeout:    timeout,
			MaxTxnOps:  1, // its reads come one at a time
			Logger:     zap.NewNop(),
			Stopped:    func() error { return nil },
			OnRevision: func(int, int64) {},
			OnRequest:  func(int, string, error) {},
		})})
	}
	if err := d.plan(ctx, t, timeout); err != nil {
		d.Close()
		return nil, err
	}
	return d, nil
}

func (d *Direct) plan(ctx context.Context, t format.TopologyRecord, timeout time.Duration) error {
	// 1. Read how far each member has come. The plan discards nothing later, so the
	// checks that follow cover all that it does discard.
	d.keepWithin(ctx, timeout, func(ctx context.Context, m *directMember) (err error) {
		m.records, err = wire.RetryTransient(ctx, m.ReadRecords)
		return err
	})

	// 2. Check that those revisions belong to t, which says what past periods need. A
	// freeze is no obstacle, because a full member can keep it from ending. If it commits
	// unseen, a read at the last revision of its period may get ErrCompacted.
	d.keepWithin(ctx, timeout, func(ctx context.Context, m *directMember) error {
		has, err := m.conn.Topology(ctx)
		if err == nil && has.Version() > t.Version() {
			return ErrTopologyChanged
		}
		return err
	})
	for _, err := range d.LeftOut {
		if errors.Is(err, ErrTopologyChanged) {
			return err
		}
	}

	// 3. Look for damage, which no process may have been there to notice.
	if err := d.keepIntact(ctx, t, timeout); err != nil {
		return err
	}

	// 4. Take the highest revision. No member had a stamp above it in step 1, so a
	// read there needs nothing earlier.
	for _, m := range d.members {
		d.Revision = max(d.Revision, m.records.Clock, m.records.Fence)
	}
	for _, m := range d.members {
		m.at = withinPast(t, m.Name, d.Revision, m.records.Rev)
	}
	return ctx.Err()
}

// keepWithin is keep for a step whose work is bounded.
func (d *Direct) keepWithin(ctx context.Context, timeout time.Duration, step func(context.Context, *directMember) error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	d.keep(ctx, step)
}

// keep calls step for all members at once, and leaves out those for which it fails.
func (d *Direct) keep(ctx context.Context, step func(context.Context, *directMember) error) {
	errs := make([]error, len(d.members))
	_ = syncutil.FanOutAll(len(errs), func(i int) error {
		errs[i] = step(ctx, d.members[i])
		return nil
	})
	for i, m := range d.members {
		if errs[i] != nil {
			d.LeftOut[m.Name] = errs[i]
		}
	}
	d.members = slices.DeleteFunc(d.members, func(m *directMember) bool { return d.LeftOut[m.Name] != nil })
}

// keepIntact judges the members by all witnesses that are left.
func (d *Direct) keepIntact(ctx context.Context, t format.TopologyRecord, timeout time.Duration) error {
	keepers := map[string]pb.KVClient{}
	for _, m := range d.members {
		keepers[m.Name] = m.KV
	}
	gathering, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	witnesses, err := damage.Gather(gathering, t, d.coordinator, keepers)
	if err != nil {
		return err
	}
	d.keep(ctx, func(ctx context.Context, m *directMember) error {
		found, err := witnesses.Judge(ctx, m.conn.Client, t, m.Name)
		if found != nil {
			return found
		}
		return err
	})
	return nil
}

// Run compacts the members, and returns once their space is free. A member that fails
// does not keep the others from that.
func (d *Direct) Run(ctx context.Context) error {
	unrecorded := d.Record(ctx)
	err := syncutil.FanOutAll(len(d.members), func(i int) error { return d.members[i].Compact(ctx, d.members[i].at, true) })
	return errors.Join(unrecorded, err)
}

// Record raises the compacted revision on every member that has space, because a move
// may make any of them the home. Call it again once the full ones have space. If all
// are full, processes learn of the compaction only when a member rejects their reads.
func (d *Direct) Record(ctx context.Context) error {
	return syncutil.FanOutAll(len(d.members), func(i int) error {
		m := d.members[i]
		ctx, cancel := context.WithTimeout(ctx, m.Timeout)
		defer cancel()
		err := m.RaiseCompacted(ctx, d.Revision)
		if wire.IsFull(err) || errors.Is(err, rpctypes.ErrGRPCCompacted) {
			return nil
		}
		return err
	})
}

// Close ends the requests that are left.
func (d *Direct) Close() {
	d.stopper.Stop(syncutil.ErrClosed)
	d.stopper.Wait()
}
