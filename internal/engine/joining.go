package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// reachJoining connects to the members that a resharding is adding, and keeps a list of the members
// that it has not reached yet in the process's registration. The resharding does not switch to the
// new layout until that list is empty. To show why it waits, the process reports each member that
// it cannot reach, in its log and through Health.
func (e *Engine) reachJoining(ctx context.Context, joining []string) {
	logger := e.Process.logger
	began := time.Now()
	logged := map[string]bool{}
	for retry := (syncutil.Backoff{}); len(joining) > 0 && retry.Wait(ctx); {
		var problems []error
		joining = slices.DeleteFunc(slices.Clone(joining), func(name string) bool {
			err := e.reach(ctx, name)
			switch {
			case ctx.Err() != nil:
			case err == nil && logged[name]:
				logger.Info("reached the member that is joining", zap.String("member", name))
			case err == nil:
			// The first attempts usually fail because the resharding has not prepared the
			// member yet. So report an error only after a timeout, or if the process has
			// no client for it.
			case errors.Is(err, topology.ErrMissingMember), time.Since(began) >= e.Process.timeout:
				problem := e.unreachedError(name, err)
				problems = append(problems, problem)
				if !logged[name] {
					logger.Error("cannot reach a member that is joining", zap.String("member", name), zap.Error(problem))
				}
				logged[name] = true
			}
			return err == nil
		})
		e.Observed.SetUnreached(errors.Join(problems...))
		e.Process.registration.Set(e.record.Version(), joining)
	}
}

// reach checks that the process has a working client for a joining member.
func (e *Engine) reach(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, e.Process.timeout)
	defer cancel()
	conn, err := e.Process.member(ctx, e.record, name)
	if err != nil {
		return err
	}
	// Skip the identity check, because the member has no identity until the resharding has
	// written its records.
	t, err := topology.Read(ctx, conn.Only(nil).Member(), e.record, 0)
	if errors.Is(err, topology.ErrLostMember) || (err == nil && t.Version() < e.record.Version()) {
		return errors.New("the etcd there has no records of this move")
	}
	return err
}

// unreachedError adds the member's name and the remedy to an error from reach. It keeps only the
// text of a *topology.Error, because wrapping that error would hide the other problems that Health
// finds.
func (e *Engine) unreachedError(name string, err error) error {
	cause := errors.New(err.Error())
	remedy := "make sure that its etcd runs, and that this process has a route and credentials for it"
	if missing, ok := errors.AsType[*topology.Error](err); ok && errors.Is(err, topology.ErrMissingMember) {
		cause = fmt.Errorf("%w: %s", missing.Kind, missing.Got)
		remedy = "restart this process with a Config.Dial that can connect there"
	}
	return &wire.Error{Member: name, Err: fmt.Errorf(
		"it is joining at %q, and the move waits until this process reaches it: %w; %s, or run `metaetcd reshard abort`",
		e.record.State().Endpoints[name], cause, remedy)}
}
