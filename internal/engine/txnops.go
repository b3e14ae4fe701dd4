package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// MinTxnOps is the lowest --max-txn-ops that a member may have. A single put
// needs 9 operations, and a transaction under locks needs more.
const MinTxnOps = 20

// topologyWithTxnOps opens the topology, and lowers maxTxnOps to what all
// available members allow. A member with a lower limit than the process assumes
// would reject its part of a transaction after the decision.
func (e *Engine) topologyWithTxnOps(ctx context.Context) (topology.Info, error) {
	id, err := e.topology(ctx)
	if errors.Is(err, rpctypes.ErrGRPCTooManyOps) {
		// Only creation sends long transactions, and it can be resumed.
		if err := e.lowerTxnOps(ctx, nil); err != nil {
			return id, err
		}
		return e.topology(ctx)
	}
	if err != nil {
		return id, err
	}
	var missing []string
	for _, i := range id.Missing {
		missing = append(missing, id.Names[i])
	}
	return id, e.lowerTxnOps(ctx, missing)
}

// lowerTxnOps lowers maxTxnOps to the limit of each member that is not in skip.
func (e *Engine) lowerTxnOps(ctx context.Context, skip []string) error {
	limits := slices.Repeat([]int{e.maxTxnOps}, len(e.cfg.Members))
	_ = syncutil.FanOutAll(len(limits), func(i int) error {
		if name := e.cfg.Members[i].Name; !slices.Contains(skip, name) {
			limits[i] = e.txnOpsOf(ctx, name)
		}
		return nil
	})
	limit := slices.Min(limits)
	if limit == e.maxTxnOps {
		return nil
	}
	name := e.cfg.Members[slices.Index(limits, limit)].Name
	if limit < MinTxnOps {
		return tooFewTxnOps(name, limit, MinTxnOps)
	}
	e.logger.Info("adopting a member's lower --max-txn-ops", zap.String("member", name), zap.Int("operations", limit))
	e.maxTxnOps = limit
	return nil
}

// checkTxnOps checks the limit of a member that was unavailable during Open,
// when it is too late to adopt it.
func (e *Engine) checkTxnOps(ctx context.Context, name string) error {
	if limit := e.txnOpsOf(ctx, name); limit < e.maxTxnOps {
		return tooFewTxnOps(name, limit, e.maxTxnOps)
	}
	return nil
}

func tooFewTxnOps(name string, limit, want int) error {
	problem := fmt.Sprintf("its etcd runs with --max-txn-ops %d; raise that to at least %d", limit, want)
	if limit >= MinTxnOps {
		problem += ", or restart this process, which then adopts the limit"
	}
	return &topology.Error{Kind: topology.ErrConfig, Member: name, Got: problem}
}

// txnOpsOf returns a member's --max-txn-ops, or maxTxnOps if that is lower or
// the member does not respond. etcd does not report its limit, so txnOpsOf
// tries transactions that only compare. Usually one is enough.
func (e *Engine) txnOpsOf(ctx context.Context, name string) int {
	kv := e.servers[name].PlainKV()
	rejects := func(ops int) bool {
		ctx, cancel := context.WithTimeout(ctx, e.timeout)
		defer cancel()
		_, err := kv.Txn(ctx, &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{request.Absent([]byte{0}, nil)}, ops)})
		return errors.Is(err, rpctypes.ErrGRPCTooManyOps)
	}
	if !rejects(e.maxTxnOps) {
		return e.maxTxnOps
	}
	return sort.Search(e.maxTxnOps-1, func(n int) bool { return rejects(n + 1) })
}
