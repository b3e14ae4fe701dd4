package engine

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file keeps a process running while a member is damaged, which means that the member
// no longer holds what metaetcd wrote. Package damage decides which members are damaged.

// attachGuards gives each member its damage.Guard, and restricts the member's connection
// to servers that are not damaged. A starting process first loads the witnesses: the
// records of the states that earlier processes have seen the members reach.
func (e *Engine) attachGuards(ctx context.Context, id topology.Info) error {
	monitor := e.Process.monitor
	monitor.Follow(id.Record, e.coordinator().PlainKV())
	for _, m := range id.Record.Members {
		conn := e.clusters[m.Name].Only(monitor.Identity(id.Record, m))
		e.clusters[m.Name] = conn
		monitor.Guard(m.Number).Attach(conn.PlainKV(), conn.Forget)
	}
	if e.Process.Now() == nil {
		if err := wire.WhileTransient.WithAttemptTimeout(e.Process.timeout).Do(ctx, monitor.Load); err != nil {
			return err
		}
		// Begin to check the servers only now, because the checks need the witnesses that Load has
		// just read.
		for _, name := range id.Names {
			e.clusters[name].CheckAhead()
		}
	}
	for i, number := range id.Numbers {
		e.guards = append(e.guards, monitor.Guard(number))
		e.confirmForeignKey(ctx, id, i)
	}
	for _, i := range id.Lost {
		// topology.Open has found this member's records absent or malformed. Ping the member, so
		// that its guard learns from the error how the member is damaged.
		_ = e.ping(ctx, i, e.clusters[id.Names[i]].PlainKV(), e.newTimeout())
	}
	return nil
}

// confirmForeignKey checks a foreign key (one that metaetcd did not write) that topology.Open has
// found on member i, and reports it to the member's guard. It reads the key again first, because
// the server that returned the key may have been lagging, or may have been a copy of the member. It
// reports nothing if the key has since been repaired, or is a copy that a resharding has made. If
// the member does not respond, the scan in Health finds the key later.
func (e *Engine) confirmForeignKey(ctx context.Context, id topology.Info, i int) {
	key := id.Foreign[i]
	name := id.Names[i]
	if key == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, e.Process.timeout)
	defer cancel()
	m := e.clusters[name].Member()
	resp, err := m.KV.Range(ctx, &pb.RangeRequest{Key: key})
	if err != nil || len(resp.Kvs) == 0 {
		return
	}
	ring, other, err := ringsOf(id.Record.Layout(), id.Record.State().Other)
	if err != nil {
		return
	}
	_, _, headerErr := format.ParseHeader(resp.Kvs[0].Value)
	if headerErr == nil && (ring.MemberOf(key) == i || member.NewStrays(ring, other, i).Is(key)) {
		return
	}
	// Report the key only if the member has no later version of the topology. In a later version,
	// the key could be a legitimate copy that resharding has made.
	if t, err := topology.Read(ctx, m, id.Record, 0); err == nil && t.Version() <= id.Record.Version() {
		e.guards[i].ForeignKey(key)
	}
}

// recheckDamaged periodically pings the members whose damage does not end by itself, such as writes
// that bypassed metaetcd, until the engine stops. The pings reveal when such a member has been
// restored or wiped. The process would not notice that otherwise, because it sends the member no
// requests and has no watch stream to it.
func (e *Engine) recheckDamaged() {
	ctx := e.Stopper.Context()
	for syncutil.Pause(ctx, recheckDelay) == nil {
		for i, g := range e.guards {
			if g.Damage().Lasting() && e.ping(ctx, i, e.clusters[e.id.Names[i]].PlainKV(), e.newTimeout()) == nil {
				g.Responded()
			}
		}
	}
}

// witnessJoining implements reshard.View.Witness. It records on the coordinator that the keys
// copied to a joining member are final from that member's revision rev on. Processes later search
// for damage from that revision.
func (e *Engine) witnessJoining(ctx context.Context, name string, rev int64) error {
	policy := wire.WhileTransient.WithAttemptTimeout(e.Process.timeout)
	return policy.Do(ctx, func(ctx context.Context) error {
		return damage.Joining(ctx, e.coordinator().PlainKV(), e.id.ClusterID, e.record.NumberOf(name), rev)
	})
}

// isDamaged reports whether member i is known to be damaged.
func (e *Engine) isDamaged(i int) bool { return e.guards[i].Damage() != nil }

// anyDamaged reports whether any member is known to be damaged.
func (e *Engine) anyDamaged() bool {
	return slices.ContainsFunc(e.guards, func(g *damage.Guard) bool { return g.Damage() != nil })
}

// Damage returns the errors of the members that are known to be damaged, joined.
func (e *Engine) Damage() error {
	errs := make([]error, len(e.guards))
	for i, g := range e.guards {
		errs[i] = g.ErrWithKeys()
	}
	return errors.Join(errs...)
}

// UntilNewDamage returns a child of ctx that also ends when any member is found to have new damage,
// with a *damage.Error as its cause. The caller must call done with the error of its work; see
// syncutil.Until.
func (e *Engine) UntilNewDamage(ctx context.Context) (_ context.Context, done func(error) error) {
	var harmed []context.Context
	for _, g := range e.guards {
		harmed = append(harmed, g.UntilNewDamage())
	}
	return syncutil.Until(ctx, harmed...)
}

// restartOnDamage runs a step of opening the engine. It cancels and restarts the step whenever a
// member turns out to be damaged, because the step may be waiting for that member. In a starting
// process, it fails if metaetcd's own records are unusable on every member, because the clock must
// read them from at least one.
func (e *Engine) restartOnDamage(ctx context.Context, step func(context.Context) error) error {
	for {
		within, done := e.UntilNewDamage(ctx)
		if e.Process.Now() == nil && !slices.ContainsFunc(e.guards, (*damage.Guard).HasRecords) {
			_ = done(nil)
			return e.Damage()
		}
		err := step(within)
		canceledByDamage := err != nil && within.Err() != nil && ctx.Err() == nil
		restart := canceledByDamage && !errors.Is(err, feed.ErrFatal)
		_ = done(nil)
		if !restart {
			return err
		}
	}
}

// openFeed opens a feed, which leaves out the damaged members. It starts over if another member
// turns out to be damaged meanwhile.
func (e *Engine) openFeed(ctx context.Context) (f *feed.Feed, err error) {
	err = e.restartOnDamage(ctx, func(ctx context.Context) (err error) {
		f, err = feed.Open(ctx, &e.feedCfg)
		return err
	})
	return f, err
}

// damagePollInterval is how often a waiting request checks whether its members are
// still damaged.
const damagePollInterval = 100 * time.Millisecond

// awaitUndamaged makes a range, put or transaction wait while a member that it needs is damaged. A
// write that was sent to such a member could only end with an unknown outcome (commit.ErrUnknown).
// A write that waits here has had no effect, so it can be repeated safely once the member has been
// repaired or replaced.
func (e *Engine) awaitUndamaged(ctx context.Context, req proto.Message) (err error) {
	if !e.anyDamaged() {
		return nil
	}
	switch r := req.(type) {
	case *pb.RangeRequest:
		var done func(error) error
		ctx, done = e.WithRangeTimeout(ctx, r.Key, r.RangeEnd)
		defer func() { err = done(err) }()
	case *pb.PutRequest, *pb.TxnRequest:
	default:
		return nil
	}
	ctx, cancel := e.Stopper.WithContext(ctx)
	defer cancel()
	members, _ := e.needs(req)
	for slices.ContainsFunc(members, e.isDamaged) {
		if syncutil.Pause(ctx, damagePollInterval) != nil {
			return ctx.Err()
		}
	}
	return nil
}

// closing reports whether the process has been closed, and e is its newest engine. It returns false
// for an engine that never finished opening.
func (e *Engine) closing() bool {
	return e.guards != nil && e == e.Process.Now() && errors.Is(e.Process.stopper.Cause(), syncutil.ErrClosed)
}

// awaitStreams waits briefly, in a closing process, until each member's watch stream has
// delivered the highest member revision that the process has seen in a response. The
// witnesses that flushWitnesses stores then cover the process's last writes.
func (e *Engine) awaitStreams(f *feed.Feed) {
	if !e.closing() || e.superseded() {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), member.CloseTimeout)
	defer cancel()
	for i, m := range e.Members {
		up, cancel := syncutil.Join(ctx, m.UpContext())
		_ = f.Log.WaitReached(up, i, e.guards[i].Newest())
		cancel()
	}
}

// flushWitnesses stores the witnesses of a closing process (the latest state that it has
// seen of each member), so that later processes can detect a rollback. It gives up after
// member.CloseTimeout.
//
//nolint:contextcheck,nolintlint // as for shutDown
func (e *Engine) flushWitnesses() {
	if !e.closing() {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), member.CloseTimeout)
	defer cancel()
	_ = e.Process.monitor.Flush(ctx) // Ignore a failure, which only leaves the stored witnesses up to a second older.
}
