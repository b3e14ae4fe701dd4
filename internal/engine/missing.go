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
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// checked holds back what is sent to a member that has not been checked: its client may lead elsewhere.
type checked struct {
	pb.KVClient
	done <-chan struct{}
}

func (c checked) await(ctx context.Context) error {
	select {
	case <-c.done:
		return nil
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
}

// Range implements pb.KVClient.
func (c checked) Range(ctx context.Context, r *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	if err := c.await(ctx); err != nil {
		return nil, err
	}
	return c.KVClient.Range(ctx, r, opts...)
}

// Txn implements pb.KVClient.
func (c checked) Txn(ctx context.Context, r *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	if err := c.await(ctx); err != nil {
		return nil, err
	}
	return c.KVClient.Txn(ctx, r, opts...)
}

// Compact implements pb.KVClient.
func (c checked) Compact(ctx context.Context, r *pb.CompactionRequest, opts ...grpc.CallOption) (*pb.CompactionResponse, error) {
	if err := c.await(ctx); err != nil {
		return nil, err
	}
	return c.KVClient.Compact(ctx, r, opts...)
}

// onceChecked returns the KV service of a member that may be missing.
func (e *Engine) onceChecked(member int, kv pb.KVClient) pb.KVClient {
	if done := e.unchecked[member]; done != nil {
		return checked{kv, done}
	}
	return kv
}

// checkMissing checks each member that was missing when the process was opened, as soon as it answers. One that does not fit ends the process,
// also while it is being opened: opening it may wait for that member.
func (e *Engine) checkMissing() {
	for _, i := range e.id.Missing {
		e.logger.Warn("a member does not answer; what needs it waits", zap.String("member", e.id.Names[i]))
		e.Life.Spawn(func() {
			if e.check(e.Life.Context(), i) {
				close(e.unchecked[i])
			}
		})
	}
}

// checkAgain is how long a check that could not be finished is left alone.
const checkAgain = time.Second

// check checks a member once it answers, whatever the others do. It returns false when the process is over.
func (e *Engine) check(ctx context.Context, i int) bool {
	name := e.id.Names[i]
	kv := wire.KV(e.clients[name])
	for {
		_, err := member.Persist(ctx, func(ctx context.Context) (*pb.RangeResponse, error) {
			ctx, cancel := context.WithTimeout(ctx, e.timeout)
			defer cancel()
			return kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}}) // any: it is there or not
		})
		var id topology.Info
		if err == nil {
			id, err = e.topology(ctx)
		}
		switch {
		case ctx.Err() != nil:
			return false
		case errors.As(err, new(*topology.Error)):
			e.fail(err)
			return false
		case err == nil && !slices.Contains(id.Missing, i):
			return true
		case err != nil:
			e.logger.Warn("could not check a member that was missing; trying again", zap.String("member", name), zap.Error(err))
		}
		_ = syncutil.Pause(ctx, checkAgain)
	}
}
