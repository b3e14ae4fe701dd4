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

// checkMissing starts a background check of each member that was unavailable when the
// engine opened. The check runs as soon as the member responds, and stops the process if
// the member does not match the topology. A different etcd at the member's address counts
// as a mismatch only while Open is still running, because Open may be waiting for that
// member. Later, the member just stays unavailable.
//
// checkMissing also starts recheckDamaged and pollForLaterVersion, which run for as long as the
// engine does.
func (e *Engine) checkMissing() {
	e.Stopper.Spawn(e.recheckDamaged)
	e.Stopper.Spawn(e.pollForLaterVersion)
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

// check waits until member i, which was unavailable when the engine opened, responds. It then
// checks the member's topology record and --max-txn-ops, whatever the state of the other members.
// It returns true if the member has passed. It returns false if the engine has stopped, which check
// itself causes if it finds a mismatch or a later topology.
func (e *Engine) check(ctx context.Context, i int) bool {
	name := e.id.Names[i]
	conn := e.clusters[name]
	verified := conn.PlainKV()             // reaches only servers that have the member's identity
	unverified := conn.Only(nil).PlainKV() // reaches whichever etcd is at the member's address
	timeout := e.newTimeout()
	var minWait time.Duration
	for {
		err := wire.WhileTransient.Do(ctx, func(ctx context.Context) error {
			kv := verified
			if e.Process.Now() == nil && e.guards[i].Damage() == nil {
				kv = unverified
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
		later, superseded := errors.AsType[*topology.LaterVersionError](err)
		switch {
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
		default: // The member responds, but so slowly that topology.Open counts it as missing.
			minWait = wire.CommitTimeout
		}
		_ = syncutil.Pause(ctx, recheckDelay)
	}
}

// ping sends a read to member i through kv, and passes the outcome to the member's guard. If the
// member's servers fail the check of their identity or of their data, the error says why.
func (e *Engine) ping(ctx context.Context, i int, kv pb.KVClient, timeout *wire.RetryTimeout) error {
	ctx, cancel := timeout.Limit(ctx)
	defer cancel()
	// The key does not matter, because only the error is used.
	_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}})
	e.guards[i].Observe(err)
	return err
}

func (e *Engine) newTimeout() *wire.RetryTimeout { return &wire.RetryTimeout{First: e.Process.timeout} }
