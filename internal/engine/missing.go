package engine

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// gatedKV blocks requests to a member until its records and its limits have been
// checked.
type gatedKV struct {
	pb.KVClient
	await func(ctx context.Context) error
}

// Range implements pb.KVClient.
func (c gatedKV) Range(ctx context.Context, r *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	if err := c.await(ctx); err != nil {
		return nil, err
	}
	return c.KVClient.Range(ctx, r, opts...)
}

// Txn implements pb.KVClient.
func (c gatedKV) Txn(ctx context.Context, r *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	if err := c.await(ctx); err != nil {
		return nil, err
	}
	return c.KVClient.Txn(ctx, r, opts...)
}

// Compact implements pb.KVClient.
func (c gatedKV) Compact(
	ctx context.Context, r *pb.CompactionRequest, opts ...grpc.CallOption,
) (*pb.CompactionResponse, error) {
	if err := c.await(ctx); err != nil {
		return nil, err
	}
	return c.KVClient.Compact(ctx, r, opts...)
}

// gateUntilChecked wraps kv in a gatedKV if the member was unavailable during
// Open.
func (e *Engine) gateUntilChecked(member int, kv pb.KVClient) pb.KVClient {
	if done := e.unchecked[member]; done != nil {
		return gatedKV{kv, func(ctx context.Context) error {
			return status.FromContextError(syncutil.Await(ctx, done)).Err()
		}}
	}
	return kv
}

// checkMissing checks each member that was unavailable during Open as soon as
// it responds. A mismatch stops the process. Another etcd at the member's address
// is one only during Open, which may be waiting for that member.
func (e *Engine) checkMissing() {
	for _, i := range e.id.Missing {
		e.Process.logger.Warn("a member is unavailable; requests that need it will wait",
			zap.String("member", e.id.Names[i]))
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
	for {
		_, err := member.RetryTransient(ctx, func(ctx context.Context) (*pb.RangeResponse, error) {
			ctx, cancel := context.WithTimeout(ctx, e.Process.timeout)
			defer cancel()
			kv := own
			if e.Process.Now() == nil {
				kv = whichever
			}
			return kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}}) // any key will do
		})
		var id topology.Info
		if err == nil {
			id, err = e.topology(ctx)
		}
		if err == nil && !slices.Contains(id.Missing, i) {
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
		}
		_ = syncutil.Pause(ctx, recheckDelay)
	}
}
