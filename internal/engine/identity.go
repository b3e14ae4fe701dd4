package engine

import (
	"context"
	"errors"

	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
)

// This file keeps the requests of a process on the right servers, and reports
// the wrong ones. The mechanism is wire.Servers.Only.

// identify restricts the engine's connections to the recorded clusters.
// The first engine learns them only by opening the topology.
func (e *Engine) identify(ctx context.Context, id topology.Info) error {
	e.clusters[coordinatorName] = e.coordinator().Only(topology.CoordinatorOf(id.Record))
	if e.Process.Now() == nil {
		e.coordinator().CheckAhead()
	}
	return e.guard(ctx, id)
}

// explain replaces the error of a request that has waited in vain for a member
// that is damaged, or whose address is wrong. It also names a cluster that rejects
// the process's user, if the error names no cluster yet.
func (e *Engine) explain(ctx context.Context, req proto.Message, err error) error {
	if err == nil || ctx.Err() == nil || errors.Is(err, commit.ErrUnknown) {
		return err
	}
	if !errors.Is(err, ctx.Err()) && !wire.IsTransient(err) {
		return err
	}
	members, coordinator := e.needs(req)
	for _, i := range members {
		if err := e.guards[i].Err(); err != nil {
			return err
		}
		if m := e.Members[i]; !m.Up() {
			for _, r := range e.clusters[m.Name].Refusals() {
				return wire.WithMember(m.Name, r)
			}
		}
	}
	if errors.As(err, new(*wire.Error)) || !errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return err
	}
	for _, i := range members {
		name := e.Members[i].Name
		if denial := e.clusters[name].Denial(); denial != nil {
			return wire.WithMember(name, denial)
		}
	}
	if denial := e.coordinator().Denial(); coordinator && denial != nil {
		return wire.WithMember(coordinatorName, denial)
	}
	return err
}
