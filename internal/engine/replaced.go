package engine

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/replace"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file follows members to the etcds that have replaced them, and finishes a
// replacement whose command has died.

const (
	// replacementWait is how long an engine waits for a replacement to respond while
	// requests wait for the engine. It then opens without that member.
	replacementWait = 400 * time.Millisecond
	// firstReplacementWait takes its place in a process that is starting.
	firstReplacementWait = 3 * time.Second
)

// connectReplaced adds to e.clusters the members of e.record that the process has to
// look for, and sets e.unreached. It waits until it has found one, if no other is left.
func (e *Engine) connectReplaced(ctx context.Context) error {
	t, old, conns := e.record, e.Process.Now(), e.Process.conns
	sought := slices.DeleteFunc(slices.Clone(t.Members), func(m format.TopologyMember) bool {
		return t.State().Cuts[m.Name].Run == "" || old != nil && old.hasReached(m) && conns.known(t, m) != nil
	})
	wait := replacementWait
	if old == nil {
		wait = firstReplacementWait
	}
	errs := make([]error, len(sought))
	for retry := (syncutil.Backoff{}); ; wait = firstReplacementWait {
		_ = syncutil.FanOutAll(len(sought), func(i int) error {
			_, errs[i] = conns.findReplacement(ctx, t, sought[i], wait)
			return nil
		})
		if len(sought) < len(t.Members) || slices.Contains(errs, nil) {
			break
		}
		if later := e.laterOnCoordinator(ctx); later != nil {
			return later
		}
		if !retry.Wait(ctx) {
			return errors.Join(ctx.Err(), errs[0])
		}
	}
	for i, m := range sought {
		if errs[i] == nil {
			continue
		}
		e.unreached = append(e.unreached, m.Name)
		e.Process.logger.Warn("cannot reach the etcd that has replaced a member", zap.String("member", m.Name),
			zap.Strings("endpoints", t.State().Endpoints[m.Name]), zap.Error(errs[i]))
		// Without a client of its own, the member keeps that of its predecessor, on
		// which it is unavailable.
		if conns.known(t, m) == nil && old != nil && old.clusters[m.Name] != nil {
			e.clusters[m.Name] = old.clusters[m.Name].only(topology.IdentityOf(t, m))
		}
	}
	return nil
}

// hasReached reports whether the engine found a member when it opened.
func (e *Engine) hasReached(m format.TopologyMember) bool {
	return e.record.Layout().Number(m.Name) == m.Number && !slices.Contains(e.unreached, m.Name)
}

// seekUnreached keeps looking for the members of e.unreached. If one responds through
// another client than the engine's, an engine of the same version takes over.
func (e *Engine) seekUnreached() {
	t, ctx := e.record, e.Stopper.Context()
	for _, name := range e.unreached {
		m, used := format.TopologyMember{Number: t.NumberOf(name), Name: name}, e.clusters[name].client
		e.Stopper.Spawn(func() {
			for syncutil.Pause(ctx, recheckDelay) == nil {
				found, err := e.Process.conns.findReplacement(ctx, t, m, e.Process.timeout)
				if err != nil {
					continue
				}
				if found.client != used {
					e.supersede(&t)
				}
				return
			}
		})
	}
}

// findReplacement returns the connection to a member that has been replaced, and
// makes the process use it. That is the configured client or one for the recorded
// endpoints, whichever shows first that it leads to the new etcd.
func (c *connections) findReplacement(
	ctx context.Context, t format.TopologyRecord, m format.TopologyMember, wait time.Duration,
) (*connection, error) {
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	var sources []func(context.Context) (*connection, error)
	configured := c.configured[m.Name]
	if configured != nil {
		sources = append(sources, func(context.Context) (*connection, error) { return configured, nil })
	}
	if configured == nil || !slices.Equal(configured.endpoints(), t.State().Endpoints[m.Name]) {
		sources = append(sources, func(ctx context.Context) (*connection, error) {
			return c.dialReplacement(ctx, t, m)
		})
	}
	id := topology.IdentityOf(t, m)
	unlessRefused := syncutil.RetryPolicy{Retryable: func(err error) bool {
		return wire.IsTransient(err) && !errors.As(err, new(*wire.RefusedError))
	}}
	conn, failures := syncutil.Quickest(ctx, len(sources), func(ctx context.Context, n int) (*connection, error) {
		conn, err := sources[n](ctx)
		if err == nil {
			_, err = syncutil.Retry(ctx, unlessRefused, func(ctx context.Context) (*pb.RangeResponse, error) {
				return conn.only(id).PlainKV().Range(ctx, id.Probe())
			})
		}
		return conn, err
	})
	if len(failures) > 0 {
		return nil, wire.WithMember(m.Name, errors.Join(failures...))
	}
	return c.adopt(t, m, conn.client, false), nil
}

// dialReplacement returns a connection to a member's recorded endpoints. It dials
// them unless it has done so before.
func (c *connections) dialReplacement(
	ctx context.Context, t format.TopologyRecord, m format.TopologyMember,
) (*connection, error) {
	if c.dial == nil {
		return nil, errors.New("no Config.Dial")
	}
	if conn := c.known(t, m); conn != nil && conn != c.configured[m.Name] {
		return conn, nil
	}
	cli, err := c.dial(ctx, m.Name, t.State().Endpoints[m.Name])
	if err != nil || cli == nil {
		return nil, cmp.Or(err, errors.New("no client from Config.Dial"))
	}
	return c.adopt(t, m, cli, !c.has(cli)), nil
}

// finishReplacement implements clock.Layout.Finish.
func (e *Engine) finishReplacement(ctx context.Context) bool {
	cfg := directory.Config{Coordinator: e.CoordinatorClient(), Dial: e.Process.cfg.Dial}
	for _, m := range e.MemberClients() {
		cfg.Members = append(cfg.Members, directory.Member(m))
	}
	d := directory.New(cfg) //nolint:contextcheck // it is closed below
	defer d.Close()
	err := replace.Finish(ctx, replace.Config{Coordinator: cfg.Coordinator, Directory: d, Logger: e.Process.logger}, e.record)
	switch {
	case err == nil:
		e.unfinished.End()
	case ctx.Err() == nil && e.unfinished.Begin():
		e.Process.logger.Error("cannot finish the replacement of a member, and nothing is served until then: "+
			"run `metaetcd member replace` again", zap.Error(err))
	}
	return err == nil
}

// errReplaced ends the wait for the outcome of a write whose member is gone for good.
var errReplaced = errors.New("it has been replaced")

// writtenOff returns an error once no stream will show the outcomes of writes to a
// member: it is damaged, or a later engine has its replacement.
func (e *Engine) writtenOff(member int) error {
	name := e.id.Names[member]
	if now := e.Process.Now(); now != nil && now.record.Layout().Number(name) > e.id.Numbers[member] {
		return wire.WithMember(name, errReplaced)
	}
	return e.guards[member].Err()
}
