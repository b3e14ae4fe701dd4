package translate_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// budget returns the lowest max-txn-ops at which etcd accepts req. It fails the
// test if there is none.
func budget(t *rapid.T, req *pb.TxnRequest) int {
	for ops := 1; ops < 1000; ops++ {
		err := translate.ValidateTxn(req, ops)
		if err == nil || errors.Is(err, translate.ErrReservedKey) { // reserved keys are checked last
			return ops
		}
	}
	t.Fatalf("etcd never accepts %v: %v", req, translate.ValidateTxn(req, 1000))
	return 0
}

// lowest returns the lowest max-txn-ops that ok accepts.
func lowest(ok func(maxTxnOps int) bool) int {
	ops := 1
	for !ok(ops) {
		ops++
	}
	return ops
}

// drawWideOp draws an operation of random size on keys unique to index.
func drawWideOp(t *rapid.T, r *keyspace.Ring, index int) *translate.Guarded {
	key := func(i int) string { return fmt.Sprintf("%d/%d", index, i) }
	stamp := int64(100 + index)
	req := &pb.TxnRequest{}
	for i := range rapid.IntRange(1, 40).Draw(t, "keys") {
		switch rapid.IntRange(0, 3).Draw(t, "kind") {
		case 0:
			absent(key(i), req)
		case 1:
			req.Success = append(req.Success, remove(key(i), "").Success...)
		case 2:
			req.Success = append(req.Success, request.Txn(kvtest.PutTxn(key(i), "")))
		default:
			req.Success = append(req.Success, kvtest.PutTxn(key(i), "").Success...)
		}
	}
	plan, v := translate.NewPlan(req, r), &view{}
	run, err := v.evaluate(plan)
	require.NoError(t, err)
	g, err := plan.Guard(run, v.state, stamp, index, r.Slot)
	require.NoError(t, err)
	return g
}

// etcd accepts every batch that Fits accepts, and Fits wastes little of the
// budget.
func TestBatchesFitTheBudget(t *testing.T) {
	// few slots, so operations share clocks
	r, err := keyspace.NewRing([]string{"m"}, 256, keyspace.Policy{})
	require.NoError(t, err)
	const slack = 3
	rapid.Check(t, func(t *rapid.T) {
		b := &translate.Batch{Epoch: 1}
		costliest := 0
		for i := range rapid.IntRange(0, 8).Draw(t, "operations") {
			g := drawWideOp(t, r, i)
			b.Ops = append(b.Ops, g)
			costliest = max(costliest, g.Cost())
		}
		for i := range rapid.IntRange(0, 600).Draw(t, "abandoned") {
			b.Abandoned = append(b.Abandoned, int64(1000+i))
		}
		if len(b.Ops)+len(b.Abandoned) == 0 {
			return
		}
		need := budget(t, b.Request())
		fits := lowest(func(ops int) bool { return translate.Fits(len(b.Ops)+len(b.SharedClocks()), costliest, ops) })
		require.GreaterOrEqual(t, fits, need)
		require.LessOrEqual(t, fits, need+slack)

		if len(b.Ops) == 0 || !b.CanFlatten(1000) {
			return
		}
		b.Flat = true
		need = budget(t, b.Request())
		fits = lowest(b.CanFlatten)
		require.GreaterOrEqual(t, fits, need)
		require.LessOrEqual(t, fits, need+slack)
	})
}

func TestExclusiveCostIsExact(t *testing.T) {
	r, err := keyspace.NewRing([]string{"m"}, 4096, keyspace.Policy{})
	require.NoError(t, err)
	rapid.Check(t, func(t *rapid.T) {
		req := txns{t, etcd{}, true}.draw()
		if req == nil {
			return
		}
		plan, v := translate.NewPlan(req, r), &view{}
		run, err := v.evaluate(plan)
		if err != nil || !plan.Exclusive() {
			return
		}
		x, err := plan.BuildExclusive(run, v.state, 1, 100, 1, knownClosed, r.Slot)
		require.Equal(t, run.NeedsRounds(), err != nil)
		if err != nil {
			return
		}
		require.Equal(t, budget(t, x.Txn), x.Cost())
	})
}

// etcd accepts a participant's request of Capacity operations, for any
// max-txn-ops.
func TestCapacityFitsMaxTxnOps(t *testing.T) {
	for _, ops := range []int{20, 21, 24, 29, 32, 128} {
		limit := translate.Capacity(ops)
		t.Logf("%d operations with max-txn-ops %d", limit, ops)
		h := translate.HeldLocks{Whole: true, Leases: make([]int64, limit-1)}
		for i := range h.Leases {
			h.Leases[i] = int64(i) // the lease IDs must be distinct
		}
		require.ErrorIs(t, translate.ValidateTxn(h.Release(1, 0, 0, ops), ops), translate.ErrReservedKey)
	}
}
