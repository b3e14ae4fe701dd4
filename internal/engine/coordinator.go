package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file finds the coordinator of a version of the topology, which need not be
// the configured one.

// probeTimeout is how long a possible coordinator may take to identify itself.
const probeTimeout = time.Second

// coordinator returns the connection to the coordinator of the engine's version.
func (e *Engine) coordinator() *connection { return e.clusters[coordinatorName] }

// CoordinatorClient returns the client of the engine's coordinator.
func (e *Engine) CoordinatorClient() *clientv3.Client { return e.coordinator().client }

// lastCoordinator returns the coordinator of the newest engine, or else the
// configured one.
func (p *Process) lastCoordinator() *connection {
	if e := p.Now(); e != nil {
		return e.coordinator()
	}
	return p.conns.configuredCoordinator
}

// leavesCoordinator reports whether t has another coordinator than e.
func (e *Engine) leavesCoordinator(t format.TopologyRecord) bool {
	endpoints := t.CoordinatorEndpoints()
	return t.CoordinatorID != e.record.CoordinatorID ||
		endpoints != nil && !slices.Equal(endpoints, e.record.CoordinatorEndpoints())
}

// connectCoordinator returns the connection to the coordinator of e.record, whose
// members must be connected. If it has to choose between the configured client
// and the recorded endpoints, it waits until one of them responds.
func (e *Engine) connectCoordinator(ctx context.Context) (*connection, error) {
	t, old, conns := e.record, e.Process.Now(), e.Process.conns
	switch {
	case old != nil && !old.leavesCoordinator(t):
		return old.coordinator(), nil
	case conns.listsCoordinator(t) && old == nil:
		return conns.configuredCoordinator, nil // topology.Open reports what is there
	case conns.listsCoordinator(t):
		return conns.configuredCoordinator.only(topology.CoordinatorOf(t)), nil
	}
	for retry := (syncutil.Backoff{}); ; {
		conn, err := conns.findCoordinator(ctx, t, old != nil)
		if err == nil {
			return conn, nil
		}
		if later := topology.LaterCoordinator(ctx, e.topologyMembers(), t); later != nil {
			return nil, later
		}
		if errors.Is(err, topology.ErrWrongCoordinator) || !retry.Wait(ctx) {
			return nil, err
		}
	}
}

// listsCoordinator reports whether the configured client is the only way to t's
// coordinator.
func (c *connections) listsCoordinator(t format.TopologyRecord) bool {
	recorded := t.CoordinatorEndpoints()
	return recorded == nil || slices.Equal(recorded, c.configuredCoordinator.endpoints())
}

// findCoordinator returns the configured client or one for the recorded endpoints,
// whichever shows that it leads to t's coordinator. A process that is leaving a
// coordinator tries the recorded endpoints first. The error is of the kind
// ErrWrongCoordinator if waiting is unlikely to help.
func (c *connections) findCoordinator(
	ctx context.Context, t format.TopologyRecord, leaving bool,
) (conn *connection, err error) {
	var configuredErr, recordedErr error
	if !leaving {
		if conn, configuredErr = probeCoordinator(ctx, c.configuredCoordinator, t); configuredErr == nil {
			return conn, nil
		}
	}
	if c.listsCoordinator(t) {
		return nil, configuredErr
	}
	conn, undialed := c.dialCoordinator(ctx, t.CoordinatorEndpoints())
	if undialed == nil {
		if conn, recordedErr = probeCoordinator(ctx, conn, t); recordedErr == nil {
			return conn, nil
		}
	}
	if leaving {
		if conn, configuredErr = probeCoordinator(ctx, c.configuredCoordinator, t); configuredErr == nil {
			return conn, nil
		}
	}
	wrong, refused := errors.AsType[*clock.WrongCoordinatorError](recordedErr)
	switch {
	case refused:
		return nil, topology.WrongCoordinator(t, fmt.Sprintf("%x at %q", wrong.Got, t.CoordinatorEndpoints()))
	case undialed != nil && (leaving || errors.As(configuredErr, new(*wire.RefusedError))):
		return nil, topology.WrongCoordinator(t,
			fmt.Sprintf("no client for %q: %v", t.CoordinatorEndpoints(), undialed))
	}
	return nil, cmp.Or(recordedErr, configuredErr)
}

// probeCoordinator returns conn, restricted to t's coordinator, if that responds.
func probeCoordinator(ctx context.Context, conn *connection, t format.TopologyRecord) (*connection, error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	id := topology.CoordinatorOf(t)
	conn = conn.only(id)
	_, err := conn.PlainKV().Range(ctx, id.Probe())
	return conn, wire.WithMember(coordinatorName, err)
}

// dialCoordinator returns a connection to endpoints. It dials them unless they are
// those of its last call.
func (c *connections) dialCoordinator(ctx context.Context, endpoints []string) (*connection, error) {
	if c.dial == nil {
		return nil, errors.New("no Config.Dial")
	}
	c.dialing.Lock()
	defer c.dialing.Unlock()
	if last := c.dialedCoordinator; last.conn != nil && slices.Equal(last.recorded, endpoints) {
		return last.conn, nil
	}
	cli, err := c.dial(ctx, coordinatorName, endpoints)
	if err != nil || cli == nil {
		return nil, cmp.Or(err, errors.New("no client from Config.Dial"))
	}
	conn := c.of(cli)
	c.mu.Lock()
	defer c.mu.Unlock()
	conn.dialed = conn.dialed || cli != c.configuredCoordinator.client
	c.dialedCoordinator = addedMember{conn: conn, recorded: endpoints}
	return conn, nil
}
