package engine

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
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
// that is damaged, or whose address is wrong. After a deadline, it also names a cluster
// that rejects the process's user or is unavailable, unless the error has a cause already.
// Cancellation is the caller's own doing, and keeps its plain error.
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
	failure, named := errors.AsType[*wire.Error](err)
	hasCause := named && status.Code(failure) != codes.DeadlineExceeded && status.Code(failure) != codes.Canceled
	if hasCause || !errors.Is(ctx.Err(), context.DeadlineExceeded) {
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
	for _, i := range members {
		if m := e.Members[i]; m.Unavailable() || e.clusters[m.Name].Disconnected() {
			return wire.WithMember(m.Name, waitedInVainError{})
		}
	}
	if coordinator && (e.Clock.NoLeader() || !e.Clock.Available() || e.coordinator().Disconnected()) {
		return wire.WithMember(coordinatorName, waitedInVainError{})
	}
	return err
}

// waitedInVainError means that a request's deadline has passed while a cluster that it needs
// was unavailable. Its code is Unavailable, because clientv3 replaces an error with the code
// DeadlineExceeded by the context's.
type waitedInVainError struct{}

func (waitedInVainError) Error() string { return "unavailable: " + context.DeadlineExceeded.Error() }

// GRPCStatus implements the interface that package status looks for.
func (e waitedInVainError) GRPCStatus() *status.Status {
	return status.New(codes.Unavailable, e.Error())
}
