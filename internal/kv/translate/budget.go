package translate

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

// memberGuards counts the compares of the epoch, the fence and the lock. A
// decision needs one more, which checks that the transaction was not aborted.
const (
	memberGuards   = 3
	decisionGuards = memberGuards + 1
)

// MaxCompares limits the compares in a participant's request, which leaves part
// of max-txn-ops for nested operations.
func MaxCompares(maxTxnOps int) int { return max(maxTxnOps/3, 2) }

// innermostCost is the highest cost of one operation of a participant: a
// transaction with two compares.
const innermostCost = 2

// groupSize returns how many of n operations to put in each list so that the
// nested request stays within max-txn-ops. If no size is small enough, the
// member will reject the request.
func groupSize(n, maxTxnOps int) int {
	for levels := 1; ; levels++ {
		size := 2
		for power(size, levels) < n {
			size++
		}
		if size == 2 || canNest(size, levels, maxTxnOps) {
			return size
		}
	}
}

// canNest reports whether lists of the given size can be nested to the given
// depth. etcd subtracts the longest list of each level from max-txn-ops. At the
// top level that may be the compares, and a failure branch that compares again
// (see decide) needs the same budget below it.
func canNest(size, levels, maxTxnOps int) bool {
	compares := MaxCompares(maxTxnOps)
	return max(size, compares)+max(size*(levels-1)+innermostCost, compares) <= maxTxnOps
}

// Capacity returns how many operations always fit into a participant's request.
// It stops counting once the number is ample.
func Capacity(maxTxnOps int) int {
	const enough = 1 << 16
	limit := 0
	for levels := 1; limit < enough && canNest(2, levels, maxTxnOps); levels++ {
		size := 2
		for canNest(size+1, levels, maxTxnOps) {
			size++
		}
		limit = max(limit, power(size, levels))
	}
	return limit
}

func power(n, exponent int) int {
	p := 1
	for range exponent {
		p *= n
	}
	return p
}

// grouped keeps a list of operations within max-txn-ops by nesting.
func grouped(ops []*pb.RequestOp, maxTxnOps int) []*pb.RequestOp {
	size := groupSize(len(ops), maxTxnOps)
	for len(ops) > size {
		var outer []*pb.RequestOp
		for group := range slices.Chunk(ops, size) {
			outer = append(outer, request.Txn(&pb.TxnRequest{Success: group}))
		}
		ops = outer
	}
	return ops
}

// ungrouped flattens the responses to n operations that grouped has nested.
func ungrouped(rs []*pb.ResponseOp, n, maxTxnOps int) []*pb.ResponseOp {
	size := groupSize(n, maxTxnOps)
	for lists := (n + size - 1) / size; lists > 1; lists = (lists + size - 1) / size {
		var inner []*pb.ResponseOp
		for _, r := range rs {
			inner = append(inner, r.GetResponseTxn().GetResponses()...)
		}
		rs = inner
	}
	return rs
}
