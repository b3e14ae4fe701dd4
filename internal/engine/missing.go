package engine

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// checkMissing checks each member that was unavailable during Open as soon as
// it responds. A mismatch stops the process. Another etcd at the member's address
// is one only during Open, which may be waiting for that member.
// It also starts the checks that last as long as the engine.
func (e *Engine) checkMissing() {
	e.Stopper.Spawn(e.recheckDamaged)
	e.Stopper.Spawn(e.seekLater)
	for _, i := range e.id.Missing {
		if e.guards[i].Damage() == nil {
			e.Process.logger.Warn("a member is unavailable; requests that need it will wait",
				zap.String("member", e.id.Names[i]), runbook.MemberLost.Field())
		}
		e.Stopper.Spawn(func() {
			if e.check(e.Stopper.Context(), i) {
				close(e.unchecked[i])
			}
		})
	}
}

// recheckDelay is the pause after a check that could not be completed.
const recheckDelay = time.Second

// check waits until member i responds and checks it, whatever the state of the
// other members. It returns false if the process has stopped.
func (e *Engine) check(ctx context.Context, i int) bool {
	name := e.id.Names[i]
	conn := e.clusters[name]
	own, whichever := conn.PlainKV(), conn.Only(nil).PlainKV()
	timeout := e.newTimeout()
	var minWait time.Duration
	for {
		err := wire.WhileTransient.Do(ctx, func(ctx context.Context) error {
			kv := own
			if e.Process.Now() == nil && e.guards[i].Damage() == nil {
				kv = whichever
			}
			return e.ping(ctx, i, kv, timeout)
		})
		var id topology.Info
		if err == nil {
			id, err = e.topology(ctx, minWait)
		}
		if err == nil && !slices.Contains(id.Missing, i) {
			e.confirmForeignKey(ctx, id, i)
			err = e.checkTxnOps(ctx, name)
		}
		switch later, superseded := errors.AsType[*topology.LaterVersionError](err); {
		case ctx.Err() != nil:
			return false
		case superseded:
			e.supersede(&later.Record)
			return false
		case errors.As(err, new(*topology.Error)):
			e.fail(err)
			return false
		case err == nil && !slices.Contains(id.Missing, i):
			return true
		case err != nil:
			e.Process.logger.Warn("could not check a member that was missing; trying again",
				zap.String("member", name), zap.Error(err))
		default: // It responds, but too slowly for the usual wait.
			minWait = wire.CommitTimeout
		}
		_ = syncutil.Pause(ctx, recheckDelay)
	}
}

// ping sends member i a read, which shows whether its servers are refused.
func (e *Engine) ping(ctx context.Context, i int, kv pb.KVClient, timeout *wire.RetryTimeout) error {
	ctx, cancel := timeout.Limit(ctx)
	defer cancel()
	_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}}) // any key will do
	e.guards[i].Observe(err)
	return err
}

func (e *Engine) newTimeout() *wire.RetryTimeout { return &wire.RetryTimeout{First: e.Process.timeout} }
