package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// topologyWithTxnOps opens the topology, and lowers maxTxnOps to the lowest --max-txn-ops
// of the available members. Otherwise a member with a lower limit could reject its part of
// a cross-member transaction that has already committed.
func (e *Engine) topologyWithTxnOps(ctx context.Context) (topology.Info, error) {
	id, err := e.topology(ctx, 0)
	if errors.Is(err, rpctypes.ErrGRPCTooManyOps) {
		// Lower the limit and call topology.Open again. It sends long transactions only when it
		// creates the meta cluster, and it can resume that work with a lower limit.
		if err := e.lowerTxnOps(ctx, nil); err != nil {
			return id, err
		}
		id, err = e.topology(ctx, 0)
	}
	if err != nil {
		return id, err
	}
	if err := e.identify(ctx, id); err != nil {
		return id, err
	}
	var missing []string
	for _, i := range id.Missing {
		missing = append(missing, id.Names[i])
	}
	var probes errgroup.Group
	probes.Go(func() error { return e.lowerTxnOps(ctx, missing) })
	probes.Go(func() error { return e.findCoordinatorOps(ctx) })
	return id, probes.Wait()
}

// findCoordinatorOps finds out the coordinator's --max-txn-ops, and stores it in e.coordinatorOps.
// It fails if that limit is below lease.MinCoordinatorOps, and assumes that minimum if the
// coordinator does not respond.
func (e *Engine) findCoordinatorOps(ctx context.Context) error {
	limit, known := e.coordinator().TxnOps(ctx, e.Process.timeout, lease.MaxCoordinatorOps)
	if !known {
		limit = lease.MinCoordinatorOps
	}
	if limit < lease.MinCoordinatorOps {
		const problem = "the coordinator runs with --max-txn-ops %d; raise that to at least %d"
		return &topology.Error{Kind: topology.ErrConfig, Got: fmt.Sprintf(problem, limit, lease.MinCoordinatorOps)}
	}
	e.coordinatorOps = limit
	return nil
}

// lowerTxnOps lowers e.maxTxnOps to the lowest --max-txn-ops among the members that are not named
// in skip. It fails if that limit is below topology.MinTxnOps.
func (e *Engine) lowerTxnOps(ctx context.Context, skip []string) error {
	members := e.topologyMembers()
	limits := slices.Repeat([]int{e.maxTxnOps}, len(members))
	_ = syncutil.FanOutAll(len(limits), func(i int) error {
		if name := members[i].Name; !slices.Contains(skip, name) {
			limits[i], _ = e.clusters[name].TxnOps(ctx, e.Process.timeout, e.maxTxnOps)
		}
		return nil
	})
	limit := slices.Min(limits)
	if limit == e.maxTxnOps {
		return nil
	}
	name := members[slices.Index(limits, limit)].Name
	if limit < topology.MinTxnOps {
		return tooFewTxnOps(name, limit, topology.MinTxnOps)
	}
	e.Process.logger.Info("adopting a member's lower --max-txn-ops",
		zap.String("member", name), zap.Int("operations", limit))
	e.maxTxnOps = limit
	return nil
}

// checkTxnOps checks the --max-txn-ops of a member that was unavailable during Open. It
// fails if that limit is below maxTxnOps, because a running engine cannot lower maxTxnOps.
func (e *Engine) checkTxnOps(ctx context.Context, name string) error {
	if limit, _ := e.clusters[name].TxnOps(ctx, e.Process.timeout, e.maxTxnOps); limit < e.maxTxnOps {
		return tooFewTxnOps(name, limit, e.maxTxnOps)
	}
	return nil
}

func tooFewTxnOps(name string, limit, want int) error {
	problem := fmt.Sprintf("its etcd runs with --max-txn-ops %d; raise that to at least %d", limit, want)
	if limit >= topology.MinTxnOps {
		problem += ", or restart this process, which then adopts the limit"
	}
	return &topology.Error{Kind: topology.ErrConfig, Member: name, Got: problem}
}
