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

// This file keeps a process running while a member is damaged. Package damage decides
// which members are damaged.

// guard gives each member its guard, and restricts its connection to servers that
// are not damaged. A starting process first learns what earlier ones have seen.
func (e *Engine) guard(ctx context.Context, id topology.Info) error {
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
		for _, name := range id.Names { // not earlier: the checks must know all witnesses
			e.clusters[name].CheckAhead()
		}
	}
	for i, number := range id.Numbers {
		e.guards = append(e.guards, monitor.Guard(number))
		e.confirmForeignKey(ctx, id, i)
	}
	for _, i := range id.Lost {
		_ = e.ping(ctx, i, e.clusters[id.Names[i]].PlainKV(), e.newTimeout()) // The guard learns the cause.
	}
	return nil
}

// confirmForeignKey passes a key that topology.Open has found on member i to its
// guard, unless the server that showed it was lagging or a copy: the key may have been
// a stray, or repaired. If the member does not respond, Health's scan finds the key.
func (e *Engine) confirmForeignKey(ctx context.Context, id topology.Info, i int) {
	key, name := id.Foreign[i], id.Names[i]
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
	_, _, bare := format.ParseHeader(resp.Kvs[0].Value)
	if bare == nil && (ring.MemberOf(key) == i || member.NewStrays(ring, other, i).Is(key)) {
		return
	}
	// A later version may have made it a stray.
	if t, err := topology.Read(ctx, m, id.Record, 0); err == nil && t.Version() <= id.Record.Version() {
		e.guards[i].ForeignKey(key)
	}
}

// recheckDamaged notices when a member with foreign writes is restored or wiped, until
// the engine stops. No stream or request would.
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

// witnessJoining implements reshard.View.Witness.
func (e *Engine) witnessJoining(ctx context.Context, name string, rev int64) error {
	policy := wire.WhileTransient.WithAttemptTimeout(e.Process.timeout)
	return policy.Do(ctx, func(ctx context.Context) error {
		return damage.Joining(ctx, e.coordinator().PlainKV(), e.id.ClusterID, e.record.NumberOf(name), rev)
	})
}

// isDamaged reports whether member i is known to be damaged.
func (e *Engine) isDamaged(i int) bool { return e.guards[i].Damage() != nil }

// anyDamaged reports whether any member is.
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

// UntilHarmed is syncutil.Until for new damage of any member. The cause is a
// *damage.Error.
func (e *Engine) UntilHarmed(ctx context.Context) (_ context.Context, done func(error) error) {
	var harmed []context.Context
	for _, g := range e.guards {
		harmed = append(harmed, g.UntilHarmed())
	}
	return syncutil.Until(ctx, harmed...)
}

// despiteDamage runs a step of opening, and starts it over whenever a member turns
// out to be damaged, because it may be waiting for that member. A starting process
// fails if the clock can read no member at all.
func (e *Engine) despiteDamage(ctx context.Context, step func(context.Context) error) error {
	for {
		within, done := e.UntilHarmed(ctx)
		if e.Process.Now() == nil && !slices.ContainsFunc(e.guards, (*damage.Guard).HasRecords) {
			_ = done(nil)
			return e.Damage()
		}
		err := step(within)
		interrupted := err != nil && within.Err() != nil && ctx.Err() == nil && !errors.Is(err, feed.ErrFatal)
		if _ = done(nil); !interrupted {
			return err
		}
	}
}

// openFeed is feed.Open, without the members that are damaged.
func (e *Engine) openFeed(ctx context.Context) (f *feed.Feed, err error) {
	err = e.despiteDamage(ctx, func(ctx context.Context) (err error) {
		f, err = feed.Open(ctx, &e.feedCfg)
		return err
	})
	return f, err
}

// damagePollInterval is how often a waiting request checks whether its members are
// still damaged.
const damagePollInterval = 100 * time.Millisecond

// awaitUndamaged holds back a request for keys while a member that it needs is
// damaged. A write that had gone further could only end in ErrUnknown, and this one
// is routed again after a cut.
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

// closing reports whether the engine has stopped because its process was closed
// after it had opened.
func (e *Engine) closing() bool {
	return e.guards != nil && e == e.Process.Now() && errors.Is(e.Process.stopper.Cause(), syncutil.ErrClosed)
}

// awaitStreams waits briefly, in a closing process, until the streams have
// delivered every revision that a response has shown.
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

// flushWitnesses leaves what a closing process has seen on the coordinator, if that
// responds soon.
//
//nolint:contextcheck,nolintlint // as for shutDown
func (e *Engine) flushWitnesses() {
	if !e.closing() {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), member.CloseTimeout)
	defer cancel()
	_ = e.Process.monitor.Flush(ctx) // The witnesses are then up to a second older.
}
